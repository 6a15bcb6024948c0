"""PostgreSQL enqueues plain tasks in one statement, which is built for the shape of the batch."""

import json
import random
from contextlib import closing
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model.durations import Moment
from taskmq._model.message import Message
from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Enqueue, Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql import store as store_module
from taskmq._stores.sql.operations.fast_path import FastPath
from taskmq.errors import IdempotencyConflict
from taskmq.testing.clock import FakeClock
from tests.stores.sql.helpers import enqueue, enqueue_all, message, work_off
from tests.support.sql_servers import PostgresServer

HOUR = 3_600_000_000
OPTIONS: list[dict[str, Any]] = [
    {},
    {"queue": "other", "priority": 7, "max_attempts": 2},
    {"version": "2"},
    {"retention": 0},
    {"run_after": Moment(5, relative=False), "expires": Moment(HOUR, relative=True)},
    {"run_after": Moment(HOUR, relative=True), "partition": Partition('NULL, "p"', 3, 2)},
    {"run_after": Moment(HOUR, relative=True), "partition": Partition("!order"), "customer": Partition("acme", 2)},
    {"run_after": Moment(HOUR, relative=True), "limit": Limit("api", 2)},
    {"deadline": Moment(1 << 60, relative=False), "tags": ("a", 'b"\\')},
]
KEY_LIFETIMES: list[dict[str, Any]] = [{}, {"key_ttl": 10_000 * HOUR}, {"key_until": "finished"}]
TEXTS = ["NULL", "{a,b}", ' "quoted" ', "back\\slash\\", "größe 🙂"]
TABLES = (
    "SELECT to_jsonb(t)-'seq'-'tx' FROM taskmq_tasks t ORDER BY seq",
    "SELECT * FROM taskmq_keys ORDER BY queue_id, idem_key",
    """SELECT handler_id, kind, priority, sum(n) FROM (SELECT handler_id, kind, priority, n FROM taskmq_counts
      UNION ALL SELECT handler_id, kind, priority, n FROM taskmq_count_deltas) c GROUP BY 1, 2, 3 ORDER BY 1, 2, 3""",
)


def _batches(keyed: bool) -> list[list[Message]]:
    """Return single tasks, batches with shared options and batches with mixed options."""
    chance = random.Random(1)

    def make(options: dict[str, Any]) -> Message:
        text = chance.choice(TEXTS)
        task = replace(message(), body=json.dumps({"args": [text]}, indent=1, ensure_ascii=False).encode(), **options)
        lifetime = chance.choice(KEY_LIFETIMES)
        return replace(task, key=text + task.id, **lifetime) if keyed and chance.random() < 0.8 else task

    batches = [[make(options) for _ in range(size)] for options in OPTIONS for size in (1, 4)]
    return [*batches, [make(options) for options in OPTIONS[:3] * 2], [make(options) for options in OPTIONS * 2]]


@pytest.mark.parametrize("keyed", [False, True])
def test_statement_stores_same_rows_as_locking_path(
    server: PostgresServer, monkeypatch: pytest.MonkeyPatch, keyed: bool
) -> None:
    batches, clock = _batches(keyed), FakeClock()
    first = [replace(message(), **options) for options in (*OPTIONS[:3], OPTIONS[-2])]  # registers the handlers
    schema = server.place(f"same rows {keyed}")

    def stored(owner: object, name: str, replacement: object) -> list[list[tuple[Any, ...]]]:
        for table in ("tasks", "keys", "counts", "count_deltas"):
            server.execute(f"DELETE FROM taskmq_{table}", schema)
        with closing(open_store(server.url(schema), clock=clock)) as store, monkeypatch.context() as patch:
            enqueue_all(store, *first)
            patch.setattr(owner, name, replacement)
            for batch in batches:
                enqueue_all(store, *batch)
        return [server.execute(query, schema) for query in TABLES]

    unlocked = stored(store_module, "enqueue", lambda *_: pytest.fail("the batch used the locking path"))
    assert len(unlocked[0]) == len(first) + sum(map(len, batches))
    assert unlocked == stored(FastPath, "enqueue", lambda *_: False)


@pytest.mark.parametrize("priority", [0, 1], ids=["shared options", "mixed options"])
def test_batch_with_conflicting_key_stores_nothing(store: Store, priority: int) -> None:
    enqueue_all(store, message(key="taken"))
    with pytest.raises(IdempotencyConflict):
        enqueue_all(store, replace(message(key="free"), priority=priority), replace(message(key="taken"), body=b"{ }"))
    assert store.stats(["q"])[0].ready == 1
    assert not store.enqueue(Enqueue(messages=[message(key="free")]))[0].duplicate


def test_key_repeated_in_batch_stores_one_task(store: Store) -> None:
    enqueue(store)
    first, second = store.enqueue(Enqueue(messages=[message(key="k"), message(key="k")]))
    assert (second.id, second.duplicate) == (first.id, True)
    assert len(work_off(store)) == 2


def test_batch_with_new_handler_is_stored_once(store: Store) -> None:
    enqueue(store)
    batch = [message(key="k"), replace(message(), handler="new"), message()]
    assert not any(receipt.duplicate for receipt in store.enqueue(Enqueue(messages=batch)))
    assert store.stats(["q"])[0].ready == len(work_off(store)) == 4


def test_partition_codes_survive_array_literals(store: Store) -> None:
    codes = [*TEXTS, "null", "\\n", "\u2028"]
    for _ in range(2):  # insert the partitions, and then update them
        enqueue_all(store, *(message(partition=Partition(code, rate="9/s")) for code in codes))
    assert {partition.code for partition in store.partitions("q")} == set(codes)
    assert len(work_off(store)) == 2 * len(codes)
