"""Where settings come from when they are not given as arguments."""

import dataclasses
import inspect
import logging
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Config, ConfigError, QueueConfig, Worker
from taskmq._config.sources import APP, COMMANDS, SETTINGS, WORKER, configured_value, find

VALUES: dict[str, tuple[str, str, Any]] = {
    "url": ("redis://h", '"redis://h"', "redis://h"),
    "namespace": ("blue", '"blue"', "blue"),
    "lease": ("1m", "60", 60.0),
    "queue": ('{"mail": {"rate": "5/s"}}', "{mail = {rate = '5/s'}}", {"mail": QueueConfig(rate="5/s")}),
    "max_payload": ("1000", "1000", 1000),
    "max_result": ("1000", "1000", 1000),
    "grace": ("5", "5", 5.0),
    "misfit_wait": ("2h", "7200", 7200.0),
    "queues": ("a,b=3", '["a", "b=3"]', ("a", "b")),
    "concurrency": ("7", "7", 7),
    "pool": ("processes", '"processes"', "processes"),
    "prefetch": ("0", "0", 0),
    "name": ("w1", '"w1"', "w1"),
    "eager": ("true", "true", True),
    "task_log": ("1", "true", True),
    "inbox": ("shop_inbox", '"shop_inbox"', "shop_inbox"),
    "inbox_url": ("sqlite:///shop.db", '"sqlite:///shop.db"', "sqlite:///shop.db"),
    "encryption_keys": ("A" * 43 + "=", f'["{"A" * 43}="]', ("A" * 43 + "=",)),
    "apply_config": ("true", "true", True),
    "max_tasks_per_child": ("9", "9", 9),
    "max_memory_per_child": ("1", "1", 1 << 20),
    "import_as": ("shop:app", '"shop:app"', "shop:app"),
    "preload": ("true", "true", True),
    "burst": ("true", "true", True),
    "idle_poll": ("10m", "600", 600.0),
    "app": ("shop:app", '"shop:app"', "shop:app"),
    "log_level": ("debug", '"debug"', "debug"),
    "log_format": ("json", '"json"', "json"),
    "metrics": ("127.0.0.1:9464", '"127.0.0.1:9464"', "127.0.0.1:9464"),
}
"""Setting → as a variable has it, as TOML has it, and what comes of it."""


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.chdir(tmp_path)
    return tmp_path / "pyproject.toml"


def test_every_setting_is_in_the_table() -> None:
    """A field of Config or an option of Worker that is not there could be set in code only."""
    own = {"queues": "queue"}
    fields = {own.get(field.name, field.name) for field in dataclasses.fields(Config)}
    # taskmq.client finds credentials in TASKMQ_CREDENTIALS_FILE, and `taskmq limit configure` replaces limits.
    assert fields - {"credentials", "limits", "retry"} == {*APP}
    assert {*inspect.signature(Worker).parameters} - {"app", "grace"} == {*WORKER}
    assert {*VALUES} == {*SETTINGS}


def in_effect(name: str) -> Any:
    """What an app, its worker or a command makes of a setting."""
    if name in COMMANDS:
        return configured_value(name)
    if name == "inbox_url":
        return Config(inbox="shop_inbox").inbox_url
    if name in APP:
        return getattr(Config(), {"queue": "queues"}.get(name, name))
    worker_options: dict[str, Any] = {"pool": "processes", "queues": "q", name: None}
    worker = Worker(App("memory://"), **worker_options)
    if name in ("apply_config", "import_as"):
        return getattr(worker, f"_{name}")
    return getattr(worker.options, name.removesuffix("_per_child"))


@pytest.mark.parametrize("name", SETTINGS)
def test_environment_overrides_pyproject(name: str, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    variable, toml, value = VALUES[name]
    project.write_text(f"[tool.taskmq]\n{name} = {toml}\n")
    assert in_effect(name) == value
    project.write_text(f"[tool.taskmq]\n{name} = [[]]\n")
    monkeypatch.setenv(f"TASKMQ_{name.upper()}", variable)
    assert in_effect(name) == value


def test_arguments_override_all_other_sources(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKMQ_LEASE", "5")
    monkeypatch.setenv("TASKMQ_CONCURRENCY", "5")
    app = App("memory://", lease=7)
    assert (app.config.lease, app.worker(queues="q", concurrency=3).options.concurrency) == (7.0, 3)


@pytest.mark.parametrize(
    ("section", "expected_error"),
    [
        ("ulr = 'memory://'", "'ulr': did you mean 'url'?"),
        ("concurrency = 'many'", "concurrency in .*: 'many' is not a whole number"),
        ("apply_config = 'perhaps'", "neither true nor false"),
        ("log_level = 'loud'", "not one of debug, info"),
        ("lease = true", "True is not a duration"),
        ("queues = {mail = {weight = 3}}", r"go into \[tool.taskmq.queue.NAME\]"),
        ("queue = {mail = {wieght = 3}}", "'wieght': did you mean 'weight'"),
        ("queue = {mail = {weight = 0}}", "queue weight"),
        ("queue = 'mail'", "is not JSON such as"),
        ("queue = {mail = 3}", "does not map queue names"),
    ],
)
def test_invalid_keys_and_values_are_rejected(project: Path, section: str, expected_error: str) -> None:
    project.write_text(f"[tool.taskmq]\n{section}\n")
    with pytest.raises(ConfigError, match=expected_error):
        find(section.split()[0] if section.split()[0] in SETTINGS else "url")


def test_unrelated_variables_are_ignored(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Kubernetes sets these for a service called taskmq; a slip of the pen in one of ours is refused all the same."""
    for name in ("SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_HTTP", "PORT", "PORT_80_TCP", "PORT_80_TCP_ADDR"):
        monkeypatch.setenv(f"TASKMQ_{name}", "tcp://10.0.0.1:80")
    monkeypatch.setenv("TASKMQ_USER", "me")
    for name in SETTINGS:
        find(name)
    monkeypatch.setenv("TASKMQ_CONCURENCY", "3")
    with pytest.raises(ConfigError, match="did you mean TASKMQ_CONCURRENCY"):
        App("memory://").worker(queues="q")


def test_default_database_path_is_logged(
    project: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """The log has the whole path of a file that is named in part; as a warning if it is new and no store is named."""
    monkeypatch.delenv("TASKMQ_URL", raising=False)
    with caplog.at_level(logging.INFO):
        for _ in range(2):
            with App() as app:
                app.store.now()
        with App("sqlite:///mine.db") as app:
            app.store.now()
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO", "INFO"]
    names = ("taskmq.db", "taskmq.db", "mine.db")
    logged_paths = [record.getMessage().split()[-1] for record in caplog.records]
    assert logged_paths == [str(project.with_name(name)) for name in names]


@pytest.mark.parametrize(
    ("name", "text", "value"),
    [
        ("url", " sqlite:///Shop.db \r", "sqlite:///Shop.db"),
        ("namespace", "Blue ", "Blue"),
        ("concurrency", "8 ", 8),
        ("eager", "True ", True),
        ("log_level", "INFO", "info"),
        ("pool", "Processes", "processes"),
        ("prefetch", "AUTO", "auto"),
        ("inbox", " ", None),
    ],
)
def test_surrounding_spaces_and_the_case_of_a_choice_do_not_matter(name, text, value, monkeypatch) -> None:
    monkeypatch.setenv(f"TASKMQ_{name.upper()}", text)
    assert configured_value(name) == value


def test_spaces_around_a_url_in_code_select_no_other_file() -> None:
    assert Config(url="sqlite:///shop.db ").url == "sqlite:///shop.db"
