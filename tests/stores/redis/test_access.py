"""Access to Redis: URLs, passwords, permissions, TLS and unsupported servers."""

from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest
import redis

from taskmq import App
from taskmq._model.message import Message
from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Enqueue, Find, Maintain, Store, Wait
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.permission import WRITES
from taskmq._stores.redis.client.scripts import library
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.registry import open_store
from taskmq.errors import ConfigError, TransportError, TransportUnavailable
from taskmq.state import TaskState
from tests.stores.redis.helpers import (
    admin,
    certificates,
    documented_rules,
    enqueue,
    everything,
    message,
    own_server,
    work_off,
)
from tests.support.servers import RedisServer, free_port

both_modes = pytest.mark.parametrize("lua", ["on", "off"])
SECRET = "p@ss:w/o#r%d?&"

# ── the doors ──


class Doors:
    """A server that can be reached by TCP, TLS and a socket, with a password and a user."""

    def __init__(self, folder: Path, *, has_key_usage: bool = True) -> None:
        paths = certificates(folder, has_key_usage=has_key_usage)
        port, tls = free_port(), free_port()
        self.server = RedisServer(
            *("--port", str(port), "--tls-port", str(tls), "--tls-auth-clients", "no", "--requirepass", "default-pw"),
            *("--tls-cert-file", str(paths["server.crt"]), "--tls-key-file", str(paths["server.key"])),
            *("--tls-ca-cert-file", str(paths["ca.crt"])),
        )
        self.places = {
            "tcp": f"127.0.0.1:{port}",
            "tls": f"127.0.0.1:{tls}",
            "elsewhere": f"127.0.0.2:{tls}",
            "socket": self.server.socket,
            "ca": str(paths["ca.crt"]),
            "pw": quote(SECRET, safe=""),
        }
        self.admin("ACL", "SETUSER", "boss@home", "on", f">{SECRET}", "~*", "&*", "+@all")

    def admin(self, *command: str, db: int = 0) -> Any:
        connection = Server(Settings(f"unix://:default-pw@{self.server.socket}?db={db}"))
        try:
            return connection.command(*command)
        finally:
            connection.close()

    def url(self, pattern: str) -> str:
        return pattern.format(**self.places)


@pytest.fixture(scope="module")
def doors(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Doors]:
    doors = Doors(tmp_path_factory.mktemp("doors"))
    yield doors
    doors.server.stop()


@both_modes
@pytest.mark.parametrize(
    ("pattern", "db"),
    [
        ("redis://:default-pw@{tcp}?prefix=p:", 0),
        ("redis://:default-pw@{tcp}/2?prefix=p:", 2),
        ("redis://boss%40home:{pw}@{tcp}/?db=1&prefix=p:", 1),
        ("valkey://boss%40home:{pw}@{tcp}/3?prefix=p:", 3),
        ("rediss://boss%40home:{pw}@{tls}/1?prefix=p:&ssl_ca_certs={ca}", 1),
        ("rediss://:default-pw@{tls}/1?prefix=p:&ssl_cert_reqs=none", 1),
        ("unix://boss%40home:{pw}@{socket}?db=2&prefix=p:", 2),
        ("unix://:default-pw@{socket}?prefix=p:", 0),
    ],
)
def test_every_connection_type_uses_url_database_and_prefix(doors: Doors, pattern: str, db: int, lua: str) -> None:
    doors.admin("FLUSHALL")
    store = open_store(f"{doors.url(pattern)}&lua={lua}")
    messages = enqueue(store, 3)
    keys = doors.admin("KEYS", "*", db=db)
    assert keys
    assert all(key.startswith(b"p:") for key in keys)
    assert [doors.admin("DBSIZE", db=other) for other in range(4) if other != db] == [0, 0, 0]
    assert work_off(store) == [m.id for m in messages]
    store.close()


@pytest.mark.parametrize(
    ("pattern", "expected_error"),
    [
        ("redis://{tcp}", "add it to the URL"),
        ("redis://:wrong-pw@{tcp}", "refuses the user name or password"),
        ("redis://boss%40home:wrong-pw@{tcp}", "refuses the user name or password"),
        ("redis://nobody:wrong-pw@{tcp}", "refuses the user name or password"),
        ("redis://:default-pw@{tcp}/99", "no database of that number"),
        ("rediss://:default-pw@{tls}", r"not trusted.*\?ssl_ca_certs=FILE"),
        ("rediss://:default-pw@{elsewhere}?ssl_ca_certs={ca}", r"another host.*\?ssl_check_hostname=off"),
    ],
)
def test_rejected_connection_error_suggests_fix(doors: Doors, pattern: str, expected_error: str) -> None:
    doors.admin("FLUSHALL")
    store = open_store(doors.url(pattern))
    with pytest.raises(ConfigError, match=expected_error) as caught:
        enqueue(store)
    assert "127.0.0." in str(caught.value)
    assert "wrong-pw" not in str(caught.value)
    assert doors.admin("DBSIZE") == 0
    store.close()


def test_authority_without_key_usage_is_accepted_with_the_option_that_the_error_names(tmp_path: Path) -> None:
    doors = Doors(tmp_path, has_key_usage=False)
    try:
        url = doors.url("rediss://:default-pw@{tls}?ssl_ca_certs={ca}&ssl_min_version=772&ssl_ciphers=HIGH")
        with closing(open_store(url)) as store, pytest.raises(ConfigError, match=r"add \?ssl_exclude") as caught:
            enqueue(store)
        option = str(caught.value).partition("add ?")[2].split()[0]
        with closing(open_store(f"{url}&{option}")) as store:
            assert len(enqueue(store, 2)) == 2
        unverified_url = doors.url("rediss://:default-pw@{tls}?") + option
        with closing(open_store(unverified_url)) as store, pytest.raises(ConfigError, match="not trusted"):
            enqueue(store)
    finally:
        doors.server.stop()


@pytest.mark.parametrize("pattern", ["redis://:default-pw@{tls}", "rediss://:default-pw@{tcp}"])
def test_tls_mismatch_is_reported(doors: Doors, pattern: str) -> None:
    store = open_store(doors.url(pattern) + "?socket_connect_timeout=0.2")
    with pytest.raises(TransportUnavailable, match=r"rediss?://:\*+@127\.0\.0\.1") as caught:
        enqueue(store)
    assert ("write rediss://" in str(caught.value)) == pattern.startswith("redis:")
    store.close()


@pytest.mark.parametrize(
    ("url", "expected_error"),
    [
        ("redis://h/?lua=perhaps", "lua=perhaps"),
        ("redis://h/?colour=red", "unknown option 'colour'"),
        ("redis://h/tasks", "number of a database"),
        ("redis://h/?prefix=", "prefix is empty"),
        ("unix://?db=0", "path of a socket"),
        ("redis://h:port/", "h:port"),
        ("rediss://h/?ssl_cert_reqs=always", "must be one of required, optional, none"),
        ("redis://h/?socket_timeout=-1", "more than 0 seconds"),
    ],
)
def test_invalid_url_is_rejected(url: str, expected_error: str) -> None:
    with pytest.raises(ConfigError, match=expected_error):
        open_store(url)


def test_unreachable_server_raises_unavailable(tmp_path: Path) -> None:
    store = open_store(f"unix://{tmp_path}/nobody.sock")
    with pytest.raises(TransportUnavailable, match="cannot be reached") as caught:
        enqueue(store)
    assert caught.value.retryable


# ── permissions ──

SOCKET_URL = "unix://app:p@{socket}?lua={lua}"


@pytest.fixture(scope="module")
def guarded() -> Iterator[RedisServer]:
    """A server whose user "app" each test gives what it wants."""
    with own_server() as server:
        yield server


def _as_app(server: RedisServer, lua: str, *rules: str) -> str:
    for command in (("FLUSHALL",), ("FUNCTION", "FLUSH"), ("SCRIPT", "FLUSH")):
        admin(server, *command)
    admin(server, "ACL", "SETUSER", "app", "reset", "on", ">p", "~*", "&*", "+@all", *rules)
    return SOCKET_URL.format(socket=server.socket, lua=lua)


@both_modes
@pytest.mark.parametrize("denied", [name.lower() for name in WRITES])
def test_a_command_that_is_denied_leaves_nothing_half_written(guarded: RedisServer, denied: str, lua: str) -> None:
    store = open_store(_as_app(guarded, lua, f"-{denied}"))
    messages = [message(partition="!x", priority=3), message(key="k")]
    error_text = _said(store, messages)
    if lua == "on" or error_text:
        assert denied in error_text
        assert "see its ACL" in error_text
        assert admin(guarded, "KEYS", "*") == []
    else:  # without scripts, only what is used is asked for
        assert admin(guarded, "EXISTS", *(f"taskmq:t:{m.id}" for m in messages)) == 2
    store.close()


def _said(store: Store, messages: list[Message]) -> str:
    """What an enqueue's ConfigError says; nothing when there is none."""
    try:
        store.enqueue(Enqueue(messages=messages))
    except ConfigError as error:
        return str(error)
    return ""


@both_modes
@pytest.mark.parametrize("denied", ["mget", "time", "zrange"])
def test_a_reading_command_that_is_denied_is_named(guarded: RedisServer, denied: str, lua: str) -> None:
    store = open_store(_as_app(guarded, lua, f"-{denied}"))
    with pytest.raises(ConfigError, match="ACL"):
        enqueue(store, partition="!x")
    assert admin(guarded, "KEYS", "*") == []
    store.close()


@both_modes
def test_denied_blpop_raises_instead_of_busy_polling(guarded: RedisServer, lua: str) -> None:
    store = open_store(_as_app(guarded, lua, "-blpop"))
    with pytest.raises(ConfigError, match="blpop"):
        store.wait(Wait(queues=("q",), timeout=5))
    store.close()


@both_modes
def test_denied_key_prefix_raises_config_error(guarded: RedisServer, lua: str) -> None:
    admin_rules = ("resetkeys", "~other:*")
    store = open_store(_as_app(guarded, lua, *admin_rules))
    with pytest.raises(ConfigError, match=r"see its ACL \(.*key"):
        enqueue(store)
    assert admin(guarded, "KEYS", "*") == []
    store.close()
    store = open_store(_as_app(guarded, lua, *admin_rules) + "&prefix=other:")
    messages = enqueue(store, 2)
    assert work_off(store) == [m.id for m in messages]
    store.close()


def test_without_transactions_lua_off_writes_nothing(guarded: RedisServer) -> None:
    """A server that forbids MULTI would do the commands behind it one by one; so none is sent."""
    store = open_store(_as_app(guarded, "off", "-multi"))
    with pytest.raises(ConfigError, match="multi"):
        enqueue(store)
    assert admin(guarded, "KEYS", "*") == []
    store.close()


def test_where_scripts_are_forbidden_the_error_names_lua_off(guarded: RedisServer) -> None:
    url = _as_app(guarded, "on", "-@scripting")
    store = open_store(url)
    with pytest.raises(ConfigError, match=r"add \?lua=off"):
        enqueue(store)
    store.close()
    store = open_store(url.replace("lua=on", "lua=off"))
    messages = enqueue(store, 3)
    assert work_off(store) == [m.id for m in messages]
    store.close()


@pytest.mark.parametrize("rules", [("-function", "-fcall"), ("-fcall",), ("-function",), ("-function", "-info")])
def test_denied_functions_fall_back_to_evalsha(guarded: RedisServer, rules: tuple[str, ...]) -> None:
    store = open_store(_as_app(guarded, "on", *rules))
    messages = enqueue(store, 3)
    assert work_off(store) == [m.id for m in messages]
    assert b"taskmq" not in b"".join(admin(guarded, "FUNCTION", "DUMP").split(b"\0"))
    store.close()


def test_libraries_of_many_other_versions_are_deleted(guarded: RedisServer) -> None:
    """A server does not fill up with each version that was ever used, and another program's library stays."""
    store = open_store(_as_app(guarded, "on"))
    for name in ("mine", *(f"taskmq_{number:012x}" for number in range(5))):
        source = f"#!lua name={name}\nredis.register_function('{name}_f', function() return 1 end)"
        admin(guarded, "FUNCTION", "LOAD", source)
    enqueue(store)
    names = sorted(library_info[1] for library_info in admin(guarded, "FUNCTION", "LIST"))
    assert names == [b"mine", library().name.encode()]
    admin(guarded, "FUNCTION", "DELETE", library().name)  # as another version may do
    assert len(work_off(store)) == 1
    store.close()


@both_modes
def test_documented_acl_rules_are_sufficient(guarded: RedisServer, lua: str) -> None:
    """A user with exactly these rules can do everything: work, wait for results, look, and flush."""
    url = _as_app(guarded, lua, "-@all", "resetkeys", "resetchannels", *documented_rules())
    with App(url) as app:

        @app.task(name="h", queue="q")
        def h() -> str:
            return "done"

        everything(app.store)
        with app.worker(concurrency=1, pool="solo"):
            assert h.using(priority=9).enqueue().result(timeout=20) == "done"
        assert not app.store.watch(app.store.find(Find(queue="q", states=[TaskState.SCHEDULED])).tasks[0].id, 0.05)
        app.store.maintain(Maintain())
        assert app.store.checkup() is not None
        assert app.store.stats()
        app.store.flush()
    assert admin(guarded, "KEYS", "*") == []


# ── servers that are not for us ──


def test_allkeys_eviction_policy_is_rejected() -> None:
    with own_server("--maxmemory-policy", "allkeys-lru") as server:
        with pytest.raises(ConfigError, match=r"noeviction.*\?allow_eviction=1"):
            enqueue(open_store(server.url()))
        store = open_store(server.url(allow_eviction="1"))
        enqueue(store)
        assert [finding.check for finding in store.checkup()] == ["eviction", "durability"]
        store.close()


def test_volatile_eviction_policy_is_accepted() -> None:
    """It is the default of many managed servers, and nothing that counts has a lifetime: not even a rate's tokens."""
    with own_server("--maxmemory-policy", "volatile-lru") as server:
        store = open_store(server.url())
        everything(store)
        enqueue(store, queue="other", limit=Limit("key", rate="1/h"))
        assert len(store.claim(Claim(queues=["other"], limit=1, worker="w")).deliveries) == 1
        keys = admin(server, "KEYS", "*")
        assert b"taskmq:rated:key" in keys
        assert [key for key in keys if admin(server, "PTTL", key) != -1] == []
        assert "eviction" not in [finding.check for finding in store.checkup()]
        store.close()


@both_modes
def test_a_read_only_replica_is_named(lua: str) -> None:
    with own_server("--replicaof", "127.0.0.1 1") as server:
        store = open_store(server.url(lua=lua))
        with pytest.raises(TransportError, match="primary"):
            enqueue(store)
        assert "role" in [finding.check for finding in store.checkup()]
        store.close()


@both_modes
@pytest.mark.parametrize("rules", [(), ("-info",)])
def test_cluster_node_error_suggests_cluster_option(rules: tuple[str, ...], lua: str) -> None:
    with own_server("--cluster-enabled", "yes", "--cluster-port", str(free_port())) as server:
        admin(server, "ACL", "SETUSER", "app", "on", ">p", "~*", "&*", "+@all", *rules)
        store = open_store(SOCKET_URL.format(socket=server.socket, lua=lua))
        with pytest.raises((ConfigError, TransportUnavailable), match=r"node of a cluster.*add \?cluster=1"):
            enqueue(store)
        store.close()


# ── old servers ──


def test_server_without_scripting_suggests_lua_off() -> None:
    """Versions quote a command that they do not know in different ways; ``make servers`` asks Redis 6.2, too."""
    with own_server("--rename-command", "EVALSHA", "") as server:
        with suppress(redis.ResponseError):  # Redis 6.2 knows no functions
            admin(server, "ACL", "SETUSER", "default", "-fcall")
        store = open_store(server.url())
        with pytest.raises(ConfigError, match=r"add \?lua=off"):
            enqueue(store)
        store.close()


@pytest.mark.parametrize(("version", "good"), [("6.0.16", False), ("5.0.7", False), ("6.2.0", True), ("10.0.0", True)])
def test_a_server_that_is_too_old_is_refused(version: str, good: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    with own_server() as server:
        monkeypatch.setattr(Server, "info", lambda *_: {"redis_version": version})
        store = open_store(server.url())
        if good:
            enqueue(store)
        else:
            with pytest.raises(ConfigError, match=rf"is Redis {version}; taskmq needs Redis 6.2 or newer"):
                enqueue(store)
        store.close()
