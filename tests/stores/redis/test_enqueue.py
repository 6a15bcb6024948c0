"""Grouping of concurrent enqueues on Redis."""

import secrets
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Message, Origin
from taskmq._model.queue import Limit, Partition, QueueConfig
from taskmq._stores.base import Claim, Enqueue
from taskmq._stores.common.group_commit import GroupCall
from taskmq._stores.redis import records
from taskmq._stores.redis.client import local_lua
from taskmq._stores.redis.client.pipeline import packed_ahead
from taskmq._stores.redis.open import open_url
from taskmq._stores.redis.store import ENQUEUE, RedisStore
from taskmq.errors import IdempotencyConflict, QueueFull
from tests.support.servers import redis_server


@pytest.fixture(params=["on", "off"])
def store(request: pytest.FixtureRequest) -> Iterator[RedisStore]:
    opened = open_url(redis_server().url(f"{secrets.token_hex(4)}:", lua=request.param))
    yield opened
    opened.close()


def message(queue: str = "q", key: str | None = None, body: bytes = b"{}") -> Message:
    return Message(id=new_id(), queue=queue, handler="h", body=body, key=key)


def test_concurrent_enqueues_are_stored_in_order(store: RedisStore) -> None:
    calls = [GroupCall([message(), message()]), GroupCall([message()]), GroupCall([message(key="k"), message()])]
    store._enqueue_together(calls)
    expected_ids = [m.id for call in calls for m in call.request]
    assert [receipt.id for call in calls for receipt in call.result] == expected_ids
    claimed = store.claim(Claim(queues=["q"], limit=9, worker="w")).deliveries
    assert [delivery.id for delivery in claimed] == expected_ids


def test_rejected_enqueue_affects_only_its_caller(store: RedisStore) -> None:
    store.configure_queues({"small": QueueConfig(max_queued=1)})
    calls = [
        GroupCall([message(key="k", body=b"{}")]),
        GroupCall([message(key="k", body=b'{"args":[1]}'), message()]),
        GroupCall([message(key="k", body=b"{}")]),
        GroupCall([message("small"), message("small")]),
        GroupCall([message()]),
    ]
    store._enqueue_together(calls)
    assert [type(call.error) for call in calls] == [type(None), IdempotencyConflict, type(None), QueueFull, type(None)]
    assert [(r.id, r.duplicate) for r in calls[2].result] == [(calls[0].request[0].id, True)]
    claimed = store.claim(Claim(queues=["q", "small"], limit=9, worker="w")).deliveries
    assert [delivery.id for delivery in claimed] == [calls[0].request[0].id, calls[4].request[0].id]


@pytest.mark.parametrize(
    "fields",
    [
        {},
        {"queue": "Länge", "version": "2", "tags": ("a", "ü")},
        {"priority": 9, "max_attempts": 1, "retention": 5},
        {"partition": Partition("Kündin", 2, 3, rate="5/s"), "priority": 3},
        {"partition": Partition("!ö"), "customer": Partition("ü", 2), "limit": Limit("ä", 2), "tags": ("a",)},
        {"limit": Limit("k", rate="5/s")},
    ],
    ids=["bare", "texts", "numbers", "partition", "customer", "limit"],
)
def test_a_packed_enqueue_is_what_the_driver_would_send(fields: dict[str, Any]) -> None:
    enqueued = Message(**{"id": new_id(), "queue": "q", "handler": "h", "body": '{"args":["ä"]}'.encode(), **fields})
    usual = packed_ahead([("FCALL", ENQUEUE.function, 0, "p:", 0, *records.batch([enqueued]))])
    assert records.pack_enqueue(enqueued, ENQUEUE.function, "p:", 0) == usual


@pytest.mark.parametrize("store", ["off"], indirect=True)
@pytest.mark.parametrize("count", [1, 2])
def test_an_enqueue_without_lua_reads_once(store: RedisStore, count: int) -> None:
    """Once the queue is known, one exchange reads and one writes."""
    for _ in range(4):
        with mock.patch.object(local_lua, "exchange", wraps=local_lua.exchange) as exchange:
            store.enqueue(Enqueue(messages=[message() for _ in range(count)]))
    assert exchange.call_count == 2


@pytest.mark.parametrize(
    "fields",
    [
        {"key": "k"},
        {"origin": Origin(0, 0, 0)},
        *({name: Moment(0, relative=False)} for name in ("run_after", "expires", "deadline")),
    ],
)
def test_only_fast_path_messages_are_prepacked(fields: dict[str, Any]) -> None:
    assert records.pack_enqueue(replace(message(), **fields), ENQUEUE.function, "p:", 0) is None
