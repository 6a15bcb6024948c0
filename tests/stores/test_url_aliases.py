"""URLs as hosting services and other libraries write them."""

import uuid
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App, ConfigError
from taskmq._stores.redis.client.settings import Settings as RedisSettings
from taskmq._stores.registry import open_database, open_schema
from taskmq._stores.sql.mysql.settings import Settings as MysqlSettings
from taskmq._stores.sql.postgresql.settings import Settings
from taskmq._utils.urls import sqlite_file
from tests.support.mariadb_server import mariadb_server
from tests.support.sql_servers import postgres_server


@pytest.mark.parametrize(
    ("scheme", "options"),
    [
        ("postgres", ""),
        ("postgresql+psycopg", ""),
        ("postgresql+psycopg2", ""),
        ("postgresql+asyncpg", "&ssl=disable&statement_cache_size=0"),
        ("mysql+pymysql", "&charset=utf8mb4"),
        ("mysql+aiomysql", ""),
        ("mariadb+mariadbconnector", ""),
        ("sqlite+aiosqlite", "?check_same_thread=false"),
    ],
)
def test_alias_opens_the_same_database(scheme: str, options: str, tmp_path: Path) -> None:
    if scheme.startswith("sqlite"):
        url = f"sqlite:///{tmp_path}/q.db"
    else:
        server = postgres_server() if scheme.startswith("postgres") else mariadb_server()
        url = server.url(server.place(uuid.uuid4().hex))
    alias = f"{scheme}:{url.partition(':')[2]}{options}"
    with App(alias) as app, App(url) as other:
        assert other.get(app.ref("h").enqueue(7).id).args == [7]
    assert sqlite_file(alias) == sqlite_file(url)
    assert open_schema(alias).status() == open_schema(url).status()
    with closing(open_database(alias)) as database, database.read() as connection:
        assert connection.exec_driver_sql("SELECT count(*) FROM taskmq_tasks").scalar() == 1


def test_options_of_asyncpg_and_poolers_are_translated() -> None:
    settings = Settings("postgresql://db.example.com/shop?ssl=verify-full&pgbouncer=true")
    assert (settings.parameters["sslmode"], settings.prepared) == ("verify-full", False)
    assert Settings("postgresql://db.example.com/shop?pgbouncer=false&statement_cache_size=100").prepared is None
    assert Settings("postgresql://db.example.com/shop?ssl=true").parameters["sslmode"] == "require"


def test_options_of_prisma_and_sqlalchemy_for_postgresql_are_translated():
    settings = Settings("postgresql://u@/shop?host=a:5432&host=[::1]:5433&connection_limit=1&sslmode=no-verify")
    expected = {"host": "a,::1", "port": "5432,5433", "sslmode": "require"}
    assert {name: settings.parameters[name] for name in expected} == expected
    assert settings.several


@pytest.mark.parametrize(
    ("query", "is_required", "checks_chain", "checks_name"),
    [
        ("", False, False, False),
        ("ssl-mode=REQUIRED", True, False, False),
        ("ssl=true", True, False, False),
        ("ssl_mode=verify_ca&ssl-ca=CA", True, True, False),
        ("ssl_ca=CA&ssl_verify_cert=true&ssl_verify_identity=true", True, True, True),
        ("ssl_ca=CA&ssl_check_hostname=false", True, True, False),
        ("sslaccept=strict", True, True, True),
    ],
)
def test_tls_options_for_mysql_are_at_least_as_strict_as_asked(
    monkeypatch, query, is_required, checks_chain, checks_name
):
    monkeypatch.setenv("SSL_CERT_FILE", __file__)
    tls = MysqlSettings(f"mysql://u@db/shop?{query.replace('=CA', f'={__file__}')}").tls
    assert (tls.required, tls.ca is not None, tls.ca is not None and tls.identity) == (
        is_required,
        checks_chain,
        checks_name,
    )


def test_options_of_celery_and_redis_py_are_translated():
    settings = RedisSettings("rediss://db/0?ssl_cert_reqs=CERT_NONE&health_check_interval=30")
    assert settings.kwargs["ssl_cert_reqs"] == "none"
    with pytest.raises(ConfigError, match="write rediss://"):
        RedisSettings("redis://db/0?ssl_cert_reqs=CERT_REQUIRED")
