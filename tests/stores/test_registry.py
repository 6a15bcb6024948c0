"""Which store a URL opens, and the error for an unsupported URL."""

import sys
from pathlib import Path
from typing import Any

import pytest

from taskmq._stores import registry
from taskmq._stores.registry import open_store
from taskmq._stores.sql.mysql.drivers import mysqldb_driver, pymysql_driver
from taskmq.errors import ConfigError


@pytest.mark.parametrize(
    ("url", "expected_error"),
    [
        (
            "carrier-pigeon://loft",
            "scheme must be one of sqlite://, postgresql://, mysql://, redis://, amqp://, https:// and memory://",
        ),
        ("taskmq.db", "scheme must be one of"),
        ("http://u:secret@h/", "no credentials"),
        ("memory://name", "write memory://"),
    ],
)
def test_unsupported_url_is_rejected(url: str, expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error) as caught:
        open_store(url)
    assert "secret" not in str(caught.value)


def test_a_missing_driver_is_named(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    (tmp_path / "needs_a_driver.py").write_text("import no_such_driver")
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.setitem(registry._STORES, "redis", "needs_a_driver:open_url")
    with pytest.raises(ConfigError, match=r"'no_such_driver'.*pip install 'redis\[hiredis\]>=8.2,<9'"):
        open_store("redis://127.0.0.1")


@pytest.mark.parametrize(
    ("url", "driver", "module", "expected_error"),
    [
        ("mysql+mysqldb://me@127.0.0.1/db", mysqldb_driver, "MySQLdb", "pip install mysqlclient, or write mysql://"),
        ("mariadb://me@127.0.0.1/db", pymysql_driver, "pymysql", r"pip install 'PyMySQL\[rsa\]>=1.2.4'"),
    ],
)
def test_missing_mysql_driver_error_names_package(
    monkeypatch: pytest.MonkeyPatch, url: str, driver: Any, module: str, expected_error: str
) -> None:
    monkeypatch.setitem(sys.modules, module, None)
    driver.cache_clear()
    with pytest.raises(ConfigError, match=expected_error):
        open_store(url)
