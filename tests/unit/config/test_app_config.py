from datetime import timedelta
from typing import Any

import pytest

from taskmq import Config, ConfigError, QueueConfig


def test_default_store_is_local_sqlite_file(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TASKMQ_URL", raising=False)
    config = Config()
    assert (config.url, config.namespace) == ("sqlite:///taskmq.db", "default")
    assert (config.lease_s, config.grace_s) == (30.0, 25.0)
    assert (config.max_payload, config.max_result) == (262_144, 262_144)


@pytest.mark.parametrize(("value", "url"), [("redis://h/0", "redis://h/0"), ("", "sqlite:///taskmq.db")])
def test_url_defaults_to_environment_variable(monkeypatch: pytest.MonkeyPatch, value: str, url: str) -> None:
    monkeypatch.setenv("TASKMQ_URL", value)
    assert Config().url == url
    assert Config(url="memory://").url == "memory://"


def test_durations_accept_seconds_string_and_timedelta() -> None:
    config = Config(lease="1m", grace=timedelta(minutes=2))
    assert (config.lease_s, config.grace_s) == (60.0, 120.0)


@pytest.mark.parametrize(
    "wrong",
    [
        {"url": "nothing"},
        {"url": None},
        {"namespace": ""},
        {"namespace": "n" * 65},
        {"namespace": "a b"},
        {"lease": 0.1},
        {"lease": 3601},
        {"lease": None},
        {"grace": -1},
        {"grace": "soon"},
        {"max_payload": 0},
        {"max_payload": 900 * 1024 + 1},
        {"max_payload": 1.5},
        {"max_result": True},
        {"queues": ["mail"]},
        {"queues": {"mail": {"weight": 3}}},
        {"queues": {"two words": QueueConfig()}},
    ],
    ids=str,
)
def test_values_outside_their_range_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=next(iter(wrong)).removesuffix("s")):
        Config(**wrong)


def test_all_errors_are_reported_together() -> None:
    with pytest.raises(ConfigError) as caught:
        Config(url="nothing", namespace="a b", lease=0, max_payload=0)
    assert all(name in str(caught.value) for name in ("url", "namespace", "lease", "max_payload"))


@pytest.mark.parametrize(
    ("url", "expected_url"),
    [
        ("redis://:hunter2@h/0", "redis://:***@h/0"),
        ("postgresql://me:hunter2@h:5432/db?sslmode=require", "postgresql://me:***@h:5432/db?sslmode=require"),
        ("https://h/?token=hunter2&a=1", "https://h/?token=***&a=1"),
        ("unix:///path?db=0&password=hunter2", "unix:///path?db=0&password=***"),
        ("redis://me:hunter2@/hunter2@h", "redis://me:***@h"),
        ("redis://me:hunter2?hunter2@h:1/0?db=2", "redis://me:***@h:1/0?db=2"),
        ("redis://me:1?hunter2#@h", "redis://me:***@h"),
        ("redis://h:6379/0?client_name=me@here", "redis://h:6379/0?client_name=me@here"),
        ("redis://[::1]:6379/0?client_name=me@here", "redis://[::1]:6379/0?client_name=me@here"),
        ("sqlite:///taskmq.db", "sqlite:///taskmq.db"),
        ("memory://", "memory://"),
    ],
)
def test_secrets_are_masked_in_repr_and_url(url: str, expected_url: str) -> None:
    config = Config(url=url)
    assert config.safe_url == expected_url
    assert "hunter2" not in repr(config)


def test_invalid_url_error_hides_password() -> None:
    with pytest.raises(ConfigError) as caught:
        Config(url="//me:hunter2@h")
    assert "hunter2" not in str(caught.value)


def test_config_is_immutable() -> None:
    queues = {"mail": QueueConfig(weight=3)}
    config = Config(queues=queues)
    queues["other"] = QueueConfig()
    assert list(config.queues) == ["mail"]
    with pytest.raises(AttributeError):
        config.lease = 5  # type: ignore[misc]
    with pytest.raises(TypeError):
        config.queues["x"] = QueueConfig()  # type: ignore[index]
