"""The grants of a limit key that f705d969 has stored with an additional flag still reserve their room."""

import json
import sqlite3
from contextlib import closing

import pytest

from taskmq import Limit
from tests.stores.factories import STORES
from tests.stores.redis.helpers import admin
from tests.stores.scenarios.kit import Kit, occupy
from tests.support.servers import redis_server


def add_flag_on_sqlite(folder):
    with closing(sqlite3.connect(folder / "q.db")) as connection, connection:
        [(text,)] = connection.execute("SELECT line FROM taskmq_limits")
        waiters, turns = json.loads(text)
        [(*_, [grant])] = waiters.values()
        grant.append(True)
        connection.execute("UPDATE taskmq_limits SET line=?", [json.dumps([waiters, turns])])


def add_flag_on_redis(folder):
    [key] = admin(redis_server(), "KEYS", f"{folder.name}:*waiters:k")
    text = admin(redis_server(), "GET", key)
    assert text.count(b"\nG") == 1
    admin(redis_server(), "SET", key, text.replace(b"\nG", b"\nD"))


@pytest.mark.parametrize(("store", "add_flag"), [("sqlite", add_flag_on_sqlite), ("redis", add_flag_on_redis)])
def test_grant_with_a_flag_keeps_its_turn(store, add_flag, tmp_path):
    limit = Limit("k", 1)
    with Kit(STORES[store], tmp_path) as kit:
        occupy(kit, limit)
        kit.enqueue("a", partition="a", limit=limit)
        kit.enqueue("b", partition="b", limit=limit)
        kit.ack("running")
        kit.enqueue("plain", priority=9)
        assert kit.claim(1) == ["plain"]
        add_flag(tmp_path)
        assert kit.work_off() == ["a", "b"]
