"""A claim serves a bounded number of limit keys, by priority and then by waiting time (_rules/due_keys.py)."""

import sqlite3
import uuid
from contextlib import closing

import pytest

from taskmq import Limit
from taskmq._stores.base import Claim
from taskmq._stores.connections.reconnect import RecoverableConfigError
from taskmq._stores.registry import open_schema, open_store
from tests.stores.factories import STORES
from tests.stores.redis.helpers import admin
from tests.stores.scenarios.kit import Kit
from tests.stores.sql.reads import new_place, rows_read
from tests.support.many_keys import SITUATIONS, finish_tasks, park_tasks, prepare
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import PostgresServer, postgres_server

CLAIM = Claim(queues=["q"], limit=8, worker="w")
SERVERS = {"postgresql": postgres_server, "mariadb": mariadb_server}


def new_kit(factory, tmp_path):
    (folder := tmp_path / uuid.uuid4().hex).mkdir()
    return Kit(factory, folder)


@pytest.fixture(params=["memory", "postgresql", "mariadb", "redis", "redis-cluster"])
def kit(request, tmp_path):
    with new_kit(STORES[request.param], tmp_path) as kit:
        yield kit


def test_urgent_task_at_the_last_key_starts_first(kit):
    keys = park_tasks(kit, 110, ["a"])
    kit.enqueue("urgent", handler="a", priority=5, limit=Limit(keys[-1], 1))
    assert kit.claim(1) == []
    finish_tasks(kit, keys)
    assert kit.claim(1) == ["urgent"]


def test_key_that_has_had_room_longest_is_served_first(kit):
    keys = park_tasks(kit, 40, ["a"])
    finish_tasks(kit, keys[20:])
    kit.advance(1)
    finish_tasks(kit, keys[:20])
    assert kit.request_claim(1).more
    assert [info.key for info in kit.store.limits() if info.parked] == keys[:20] + keys[37:]
    assert len(kit.work_off(n=8)) == 39


def test_lists_behind_unused_turns_delay_no_other_key(kit):
    prepare(kit, "unused turns", 40)
    kit.advance(1)
    kit.enqueue("y1", priority=1, limit=Limit("y", 1))
    assert kit.claim(1) == ["y1"]
    kit.enqueue("y2", limit=Limit("y", 1))
    kit.ack("y1")
    assert kit.limit("y") == (0, 1)
    assert not kit.request_claim(1).more
    assert kit.limit("y") == (0, 0)


def test_worker_of_the_second_handler_reaches_every_key(kit):
    prepare(kit, "unused turns", 40)
    names = [name for _ in range(5) for name in kit.claim(8, handlers=[("b", "")])]
    assert names == [f"{number:05}/1" for number in range(1, 40)]


def count_rows(server, situation, key_count, tmp_path):
    location, tables = new_place(server), ("taskmq_parked", "taskmq_rates", "taskmq_limits")
    kit = None

    def fill(_):
        nonlocal kit
        kit = new_kit(lambda clock, _: open_store(server.url(location), clock=clock), tmp_path)
        with closing(kit.store):
            prepare(kit, situation, key_count)

    rows_read(server, location, fill, tables)  # waits until these sessions have reported their reads
    if isinstance(server, PostgresServer):
        server.execute(f"VACUUM {', '.join(tables)}", location)

    def claim(_):
        with closing(open_store(server.url(location), clock=kit.clock)) as store:
            assert len(store.claim(CLAIM).deliveries) == CLAIM.limit

    return sum(rows_read(server, location, claim, tables).values())


def count_commands():
    return int(admin(redis_server(), "INFO", "stats").partition(b"total_commands_processed:")[2].split()[0])


def count_work(store, situation, key_count, tmp_path):
    """Return the rows, Redis commands, SQLite instructions or visited lists of one claim."""
    if store in SERVERS:
        return count_rows(SERVERS[store](), situation, key_count, tmp_path)
    steps, connect = [], sqlite3.connect

    def connect_and_count(*args, **kwargs):
        connection = connect(*args, **kwargs)
        connection.set_progress_handler(lambda: steps.append(1), 100)
        return connection

    count = count_commands if store.startswith("redis") else steps.__len__
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sqlite3, "connect", connect_and_count)
        with new_kit(STORES[store], tmp_path) as kit:
            prepare(kit, situation, key_count)
            count_before = count()
            assert len(kit.store.claim(CLAIM).deliveries) == CLAIM.limit
            return count() - count_before


@pytest.mark.parametrize("situation", SITUATIONS)
@pytest.mark.parametrize("store", ["sqlite", "redis", *SERVERS])
def test_work_of_a_claim_does_not_grow_with_the_keys(store, situation, tmp_path):
    few_keys = 100 if situation == "new tokens" else 20  # a claim ends up to 100 timers
    work_with_few, work_with_many = (count_work(store, situation, count, tmp_path) for count in (few_keys, 300))
    assert 0 < work_with_many <= 1.5 * work_with_few


@pytest.mark.parametrize("store", SERVERS)
def test_due_lists_without_the_rank_column_are_served_after_the_migration(store, tmp_path):
    location = new_place(server := SERVERS[store]())
    with new_kit(lambda clock, _: open_store(server.url(location), clock=clock), tmp_path) as kit:
        prepare(kit, "free slots", 30)
        server.execute(f"DROP INDEX ix_taskmq_parked_due{' ON taskmq_parked' if store == 'mariadb' else ''}", location)
        server.execute("ALTER TABLE taskmq_parked DROP COLUMN due_rank", location)
        with pytest.raises(RecoverableConfigError, match="run taskmq migrate up"):
            kit.claim(1)
        steps = open_schema(server.url(location)).up()
        assert steps == ["add column taskmq_parked.due_rank", "add index ix_taskmq_parked_due"]
        assert len(kit.work_off(n=8)) == 60
