"""The usual calls take the fast path (lua/include/fast_path.lua), which needs few commands."""

import re
from collections.abc import Callable

import pytest

from taskmq._model.durations import Moment
from taskmq._model.queue import Limit, QueueConfig
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack, Retry
from tests.stores.redis.helpers import HOUR, admin, enqueue, message, own_server
from tests.support.servers import RedisServer

FOREIGN = {"info", "config|resetstat", "fcall", "ping", "hello", "client|setinfo"}


def commands(server: RedisServer, act: Callable[[], object]) -> int:
    """How many commands the server runs for this, those inside of scripts."""
    admin(server, "CONFIG", "RESETSTAT")
    act()
    stats = admin(server, "INFO", "commandstats").decode()
    calls = re.findall(r"^cmdstat_(\S+?):calls=(\d+),", stats, re.MULTILINE)
    return sum(int(number) for name, number in calls if name not in FOREIGN)


def claim(store: Store, limit: int) -> Settle:
    """Claim tasks, and settle them as successful when the call is sent."""
    deliveries = store.claim(Claim(queues=["q"], limit=limit, worker="w")).deliveries
    return Settle(items=[Settlement(delivery, Ack(b"1")) for delivery in deliveries])


@pytest.mark.parametrize("size", [1, 50])
@pytest.mark.parametrize(
    "settings", [QueueConfig(), QueueConfig(order="aging", share=None), QueueConfig(max_running=500)]
)
def test_fast_path_command_count_is_constant(size: int, settings: QueueConfig) -> None:
    """Fifty plain tasks take the server as few commands as one."""
    with own_server() as server:
        store = open_store(server.url())
        store.configure_queues({"q": settings})
        enqueue(store, 200)
        claim(store, 1)
        messages = [message() for _ in range(size)]
        assert commands(server, lambda: store.enqueue(Enqueue(messages=messages))) <= 10
        claims: list[Settle] = []
        assert commands(server, lambda: claims.append(claim(store, size))) <= 9
        assert commands(server, lambda: store.settle(claims[0])) <= 8
        assert len(claims[0].items) == size


@pytest.mark.parametrize("size", [1, 50])
@pytest.mark.parametrize("code", ["!p{}", "p{}"])
def test_simple_partitions_need_few_commands_each(size: int, code: str) -> None:
    """Of each partition its line is read and changed, and of some the turn; all else once for all of them."""
    with own_server() as server:
        store = open_store(server.url())
        for _ in range(2):
            store.enqueue(Enqueue(messages=[message(partition=code.format(i)) for i in range(100)]))
        assert all(store.settle(claim(store, 1)))
        messages = [message(partition=code.format(i)) for i in range(size)]
        assert commands(server, lambda: store.enqueue(Enqueue(messages=messages))) <= 11 + 2 * size
        claims: list[Settle] = []
        assert commands(server, lambda: claims.append(claim(store, size))) <= 11 + 2 * size
        assert commands(server, lambda: store.settle(claims[0])) <= 10 + 2 * size
        assert len(claims[0].items) == size


def test_a_run_of_a_partition_is_a_few_commands() -> None:
    """Fifty tasks of one ordered partition are claimed and settled with a dozen commands."""
    with own_server() as server:
        store = open_store(server.url())
        enqueue(store, 100, partition="!p")
        assert all(store.settle(claim(store, 1)))
        claims: list[Settle] = []
        assert commands(server, lambda: claims.append(claim(store, 50))) <= 14
        assert commands(server, lambda: store.settle(claims[0])) <= 12
        assert len(claims[0].items) == 50


def test_ineligible_tasks_use_general_path() -> None:
    with own_server() as server:
        store = open_store(server.url())
        enqueue(store, 3)
        store.enqueue(
            Enqueue(
                messages=[
                    message(),
                    message(limit=Limit("u", 1)),
                    message(expires=Moment(HOUR, True)),
                    message(key="k"),
                    message(partition="!p"),
                ]
            )
        )
        settlements = claim(store, 20).items
        assert len(settlements) == 8
        outcomes = [Retry(0, error="E") if at == 4 else Ack() for at in range(8)]
        items = [Settlement(item.delivery, outcome) for item, outcome in zip(settlements, outcomes, strict=True)]
        assert all(store.settle(Settle(items=items)))
        assert len(claim(store, 20).items) == 1
        assert not any(store.settle(Settle(items=items)))


def test_the_same_id_twice_in_one_call_is_one_task() -> None:
    with own_server() as server:
        store = open_store(server.url())
        enqueue(store, 1)
        twice = message()
        first, second = store.enqueue(Enqueue(messages=[twice, twice]))
        assert (first.id, first.duplicate, second.id, second.duplicate) == (twice.id, False, twice.id, True)
        settlements = claim(store, 9).items
        assert len(settlements) == 2
        assert store.settle(Settle(items=[settlements[1], settlements[1], settlements[0]])) == [True, False, True]
