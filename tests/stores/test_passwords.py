"""Passwords from a file or a callback, rotated on real servers."""

import os
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from taskmq import App, ConfigError
from taskmq._stores.connections.passwords import password_source
from taskmq._stores.registry import open_schema, open_store
from tests.stores.sql.server_faults import shared_server
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import RedisServer
from tests.support.waiting import until

VARIABLE = "PASSWORD_OF_THIS_TEST"


def from_environment() -> str:
    return os.environ[VARIABLE]


class Account(NamedTuple):
    """A user on a real server. ``rotate`` sets its password and closes its connections."""

    url: str
    rotate: Callable[[str], None]


@pytest.fixture(params=["redis", "postgresql", "mariadb"])
def account(request: pytest.FixtureRequest) -> Iterator[Account]:
    if request.param == "redis":
        server = RedisServer()
        with closing(redis.Redis(unix_socket_path=server.socket)) as admin:

            def rotate_redis(password: str) -> None:
                admin.execute_command("ACL", "SETUSER", "app", "on", "resetpass", f">{password}", "~*", "&*", "+@all")
                admin.execute_command("CLIENT", "KILL", "USER", "app")

            yield Account(server.url().replace("unix://", "unix://app@"), rotate_redis)
        server.stop()
        return
    side = shared_server(request.param)
    location, user = side.new_location(), side.create_password_user()
    if request.param == "postgresql":
        change = "ALTER ROLE secret SUPERUSER PASSWORD '{}'"
        close = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename='secret'"
        restore = "ALTER ROLE secret NOSUPERUSER PASSWORD 'right'"
    else:
        side.execute(f"GRANT ALL ON {location}.* TO secret@localhost")
        change, close, restore = "ALTER USER secret@localhost IDENTIFIED BY '{}'", None, "DROP USER secret@localhost"

    def rotate(password: str) -> None:
        side.execute(change.format(password))
        if close:
            side.execute(close)
        else:
            side.kill_sessions(location, 100)

    yield Account(side.url(location, user=user), rotate)
    side.execute(restore)


@pytest.mark.parametrize("source", ["file", "callback"])
def test_work_continues_while_the_password_is_rotated(
    account: Account, source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def supply(password: str) -> None:
        (tmp_path / "new").write_text(password + "\n")
        (tmp_path / "new").replace(tmp_path / "password")
        monkeypatch.setenv(VARIABLE, password)

    option = (
        f"password_file={tmp_path}/password"
        if source == "file"
        else "password_callback=tests.stores.test_passwords:from_environment"
    )
    supply("first")
    account.rotate("first")
    finished: set[int] = set()
    with App(f"{account.url}&{option}", lease=2) as app:

        @app.task(name="note")
        def note(number: int) -> None:
            time.sleep(0.005)
            finished.add(number)

        with app.worker(concurrency=2):
            for start in (0, 50, 100):
                app.enqueue_many(note.message(number) for number in range(start, start + 50))
                until(lambda: start in finished)  # noqa: B023
                password = f"p@ss {uuid.uuid4().hex}"
                supply(password)
                account.rotate(password)
            note.enqueue(150).result(timeout=60)
            until(lambda: len(finished) == 151)
    if not account.url.startswith("unix"):
        assert open_schema(f"{account.url}&{option}").status().found


def test_wrong_password_from_a_file_is_reported_without_the_password(account: Account, tmp_path: Path) -> None:
    account.rotate("right")
    (tmp_path / "password").write_text("hunter2")
    with (
        pytest.raises(ConfigError, match="password") as caught,
        closing(open_store(f"{account.url}&password_file={tmp_path}/password")) as store,
    ):
        store.now()
    assert "hunter2" not in str(caught.value)


@pytest.mark.parametrize(
    ("options", "has_password", "message"),
    [
        ({"password_file": "a"}, True, "only one of"),
        ({"password_file": "a", "password_callback": "a:b"}, False, "only one of"),
        ({"password_callback": "shop.token"}, False, "module:function"),
        ({"password_callback": "no_such_module:token"}, False, "no_such_module:token failed: ModuleNotFoundError"),
        ({"password_callback": "os:getpid"}, False, "returned int"),
        ({"password_file": "no-such-file"}, False, "FileNotFoundError.*no-such-file"),
        ({"password_file": os.devnull}, False, "empty"),
    ],
)
def test_invalid_password_source_is_named(options: dict[str, str], has_password: bool, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        password_source("url", options, has_password)()


def with_surrogate():
    return "hunter2\udc80"


def quoting_url():
    raise OSError("cannot reach https://vault:" + "hunter2@vault.example.com")


def with_user():
    return "rotated", "hunter2"


@pytest.mark.parametrize("callback", ["with_surrogate", "quoting_url"])
def test_error_of_callback_reveals_no_password(callback):
    with pytest.raises(ConfigError) as caught:
        password_source("url", {"password_callback": f"{__name__}:{callback}"}, has_password=False)()
    assert "hunter2" not in repr(caught.value)
    assert (caught.value.__cause__, caught.value.__context__) == (None, None)


def test_callback_can_change_the_user():
    source = password_source("url", {"password_callback": f"{__name__}:with_user"}, has_password=False)
    assert source() == {"user": "rotated", "password": "hunter2"}


@pytest.mark.parametrize("account", ["mariadb"], indirect=True)
def test_probe_of_slow_mysql_server_logs_in_with_the_current_password(account, monkeypatch):
    monkeypatch.setenv(VARIABLE, "current")
    account.rotate("current")
    with closing(open_store(f"{account.url}&password_callback={__name__}:from_environment")) as store:
        denied_logins = partial(mariadb_server().execute, "SHOW GLOBAL STATUS LIKE 'Access_denied_errors'")
        before = denied_logins()
        assert not store._engine._is_silent()
        assert denied_logins() == before
