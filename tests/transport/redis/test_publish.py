"""Grouping of concurrent enqueues on Redis."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from typing import Any
from unittest import mock

import pytest
from msgspec.structs import replace

from taskmq._utils.durations import Moment
from taskmq._utils.ids import new_id
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.message import Message, Origin
from taskmq.queue import Limit, Partition, QueueConfig
from taskmq.transport.base import Publish, Reserve
from taskmq.transport.common.group_commit import GroupCall
from taskmq.transport.redis import records
from taskmq.transport.redis.client import local_lua
from taskmq.transport.redis.client.pipeline import packed_ahead
from taskmq.transport.redis.open import open_url
from taskmq.transport.redis.transport import PUBLISH, RedisTransport
from tests.support.servers import redis_server


@pytest.fixture(params=["on", "off"])
def store(request: pytest.FixtureRequest) -> Iterator[RedisTransport]:
    opened = open_url(redis_server().url(f"{secrets.token_hex(4)}:", lua=request.param))
    yield opened
    opened.close()


def message(queue: str = "q", key: str | None = None, body: bytes = b"{}") -> Message:
    return Message(id=new_id(), queue=queue, handler="h", body=body, key=key)


def test_concurrent_publishes_are_stored_in_order(store: RedisTransport) -> None:
    calls = [GroupCall([message(), message()]), GroupCall([message()]), GroupCall([message(key="k"), message()])]
    store._publish_together(calls)
    expected_ids = [m.id for call in calls for m in call.request]
    assert [receipt.id for call in calls for receipt in call.result] == expected_ids
    claimed = store.reserve(Reserve(queues=["q"], limit=9, worker="w")).deliveries
    assert [delivery.id for delivery in claimed] == expected_ids


def test_rejected_publish_affects_only_its_caller(store: RedisTransport) -> None:
    store.configure_queues({"small": QueueConfig(max_queued=1)})
    calls = [
        GroupCall([message(key="k", body=b"{}")]),
        GroupCall([message(key="k", body=b'{"args":[1]}'), message()]),
        GroupCall([message(key="k", body=b"{}")]),
        GroupCall([message("small"), message("small")]),
        GroupCall([message()]),
    ]
    store._publish_together(calls)
    assert [type(call.error) for call in calls] == [type(None), IdempotencyConflict, type(None), QueueFull, type(None)]
    assert [(r.id, r.duplicate) for r in calls[2].result] == [(calls[0].request[0].id, True)]
    claimed = store.reserve(Reserve(queues=["q", "small"], limit=9, worker="w")).deliveries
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
def test_a_packed_publish_is_what_the_driver_would_send(fields: dict[str, Any]) -> None:
    published = Message(**{"id": new_id(), "queue": "q", "handler": "h", "body": '{"args":["ä"]}'.encode(), **fields})
    usual = packed_ahead([("FCALL", PUBLISH.function, 0, "p:", 0, *records.batch([published]))])
    assert records.pack_enqueue(published, PUBLISH.function, "p:", 0) == usual


@pytest.mark.parametrize("store", ["off"], indirect=True)
@pytest.mark.parametrize("count", [1, 2])
def test_a_publish_without_lua_reads_once(store: RedisTransport, count: int) -> None:
    """Once the queue is known, one exchange reads and one writes."""
    for _ in range(4):
        with mock.patch.object(local_lua, "exchange", wraps=local_lua.exchange) as exchange:
            store.publish(Publish(messages=[message() for _ in range(count)]))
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
    assert records.pack_enqueue(replace(message(), **fields), PUBLISH.function, "p:", 0) is None
