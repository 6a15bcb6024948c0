"""Listings of many tasks use range reads. The tests count commands and bytes instead of measuring time."""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import groupby
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model.durations import Moment
from taskmq._stores.base import Claim, Enqueue, Find, Found, Line, Settle, Settlement, Store
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack, Dead
from taskmq.state import UNKNOWN, TaskState
from tests.stores.redis.helpers import HOUR, message, own_server
from tests.support.servers import RedisServer

MANY, PARTITIONS = 3_000, 100
LOOK = 1000
LARGE = 20_000
"""The argument size of some tasks, large enough to reveal a full scan."""


def _enqueue(store: Store, count: int, **fields: Any) -> None:
    for at in range(0, count, 1000):
        store.enqueue(Enqueue(messages=[message(**fields) for _ in range(min(1000, count - at))]))


@pytest.fixture(scope="module")
def full() -> Iterator[tuple[RedisServer, Store]]:
    """A queue with 3,000 tasks that have ended, half of them dead, as many in line and as many due later."""
    with own_server() as server, closing(open_store(server.url())) as store:
        _enqueue(store, MANY)
        for _ in range(0, MANY, 1000):
            deliveries = store.claim(Claim(queues=["q"], limit=1000, worker="w")).deliveries
            ends = [Settlement(delivery, Dead("E: gone") if i % 2 else Ack()) for i, delivery in enumerate(deliveries)]
            store.settle(Settle(items=ends))
        store.enqueue(Enqueue(messages=[replace(message(), handler="rare")]))
        _enqueue(store, MANY)
        _enqueue(store, MANY, run_after=Moment(24 * HOUR, relative=True))
        store.enqueue(Enqueue(messages=[message(partition=f"!{i}", size=LARGE) for i in range(PARTITIONS)]))
        _enqueue(store, 1, run_after=Moment(UNKNOWN, relative=False))
        yield server, store


def _two_pages(ask: Callable[..., Found], **conditions: Any) -> Callable[[Store], None]:
    """What reads two pages of 50 different tasks."""

    def read(store: Store) -> None:
        first = ask(store, after=None, **conditions)
        second = ask(store, after=first.cursor, **conditions)
        assert len({task.id for task in [*first.tasks, *second.tasks]}) == 100

    return read


def _find(store: Store, **conditions: Any) -> Found:
    return store.find(Find(limit=50, look=LOOK, **conditions))


def _line(store: Store, **conditions: Any) -> Found:
    return store.line(Line(queue="q", **conditions))


def _rare(ask: Callable[..., Found], **conditions: Any) -> Callable[[Store], None]:
    """What finds the one task of a handler."""

    def read(store: Store) -> None:
        assert [task.handler for task in ask(store, handler="rare", **conditions).tasks] == ["rare"]

    return read


def _tag(store: Store) -> None:
    assert _find(store, tag="nobody").tasks == []


@pytest.mark.parametrize(
    ("read", "commands", "size"),
    [
        (_two_pages(_find), 400, 60_000),
        (_two_pages(_find, states=[TaskState.SUCCEEDED]), 1000, 160_000),
        (_two_pages(_find, states=[TaskState.FAILED]), 600, 100_000),
        (_two_pages(_find, states=[TaskState.SCHEDULED]), 400, 60_000),
        (_two_pages(_line, state=TaskState.QUEUED), 800, 3_000_000),
        (_two_pages(_line, state=TaskState.FAILED), 400, 80_000),
        (_rare(_find, states=[TaskState.QUEUED]), 1000, 200_000),
        (_rare(_line, state=TaskState.QUEUED), 1000, 1_000_000),
        (_tag, 2000, 400_000),
    ],
    ids=["newest", "succeeded", "failed", "scheduled", "line", "dead", "rare", "rare-in-line", "tag"],
)
def test_listing_reads_bounded_ranges(
    full: tuple[RedisServer, Store], read: Callable[[Store], None], commands: int, size: int
) -> None:
    """Each listing sends a few commands for each task that it shows, and reads no more than it may look at."""
    server, store = full
    with closing(Server(Settings(server.url()))) as other:
        before = _work(other)
        read(store)
        after = _work(other)
    assert 0 < after[0] - before[0] <= commands
    assert 0 < after[1] - before[1] <= size


def test_large_store_is_listed_in_lifecycle_order(full: tuple[RedisServer, Store]) -> None:
    """What may start soon comes before what has ended, and that before what is due tomorrow; each task comes once."""
    params = Find(limit=1000, look=LOOK)
    page = full[1].find(params)
    all_tasks = [*page.tasks]
    while page.cursor is not None:
        page = full[1].find(dataclasses.replace(params, after=page.cursor))
        all_tasks += page.tasks
    assert len({task.id for task in all_tasks}) == len(all_tasks) == 3 * MANY + PARTITIONS + 2
    ended = [TaskState.FAILED, TaskState.SUCCEEDED]
    kinds = ["ended" if task.state in ended else str(task.state) for task in all_tasks]
    assert [kind for kind, _ in groupby(kinds)] == ["WAITING", "QUEUED", "ended", "SCHEDULED"]
    in_line = [task.id for task in all_tasks if task.state is TaskState.QUEUED and task.partition is None]
    assert in_line == sorted(in_line, reverse=True)


def test_long_tags_are_found(full: tuple[RedisServer, Store]) -> None:
    tags = [f"{i}-{'x' * 60}" for i in range(20)]
    (task,) = [message("tagged", tags=tags)]
    full[1].enqueue(Enqueue(messages=[task]))
    assert [listed.id for listed in full[1].find(Find(queue="tagged", tag=tags[-1])).tasks] == [task.id]


def _work(server: Server) -> tuple[int, int]:
    """How many commands the server has done, and how many bytes it has answered."""
    numbers = dict(line.split(b":") for line in server.command("INFO", "stats").split() if b":" in line)
    return int(numbers[b"total_commands_processed"]), int(numbers[b"total_net_output_bytes"])
