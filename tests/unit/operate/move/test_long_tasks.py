"""Checkpoints and messages move with their tasks."""

from contextlib import ExitStack, closing
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import Partition
from taskmq._operate.move.run import Move
from taskmq._stores.base import Settle, Settlement
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq.outcome import Suspend
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.stores.sql.helpers import claim, enqueue_all, message

STEP, MESSAGE, DATA = "step:charge", "message:approval", '{"value":1}'


def suspended_task(store: Any) -> str:
    enqueue_all(store, message())
    (delivery,) = claim(store)
    store.save_checkpoints(delivery, {STEP: DATA})
    store.settle(Settle(items=[Settlement(delivery, Suspend(3600 * 10**6, key=MESSAGE))]))
    return delivery.id


@pytest.mark.parametrize("name", WITH_CLUSTER)
def test_suspended_task_moves_there_and_back_and_wakes_on_its_message(name: str, tmp_path: Path) -> None:
    clock = FakeClock()
    with ExitStack() as stack:
        first: Any = stack.enter_context(closing(STORES[name](clock, tmp_path)))
        other: Any = stack.enter_context(closing(MemoryStore(clock)))
        task_id = suspended_task(first)
        for source, target in pairwise((first, other, first)):
            assert not any(Move(source, target, sleep=clock.advance).run())
            assert target.load_checkpoints([task_id], STEP) == [{STEP: DATA}]
            assert claim(target) == []
        first.send_message(task_id, MESSAGE, DATA)
        assert [delivery.id for delivery in claim(first)] == [task_id]


def test_message_that_arrives_during_the_move_is_forwarded() -> None:
    class Source(MemoryStore):
        def let_go(self, task_ids: Any) -> int:
            self.send_message(task_id, MESSAGE, DATA)
            return super().let_go(task_ids)

    source, target = Source(), MemoryStore()
    task_id = suspended_task(source)
    Move(source, target).run()
    assert [delivery.id for delivery in claim(target)] == [task_id]


@pytest.mark.parametrize("name", WITH_CLUSTER)
def test_suspended_task_moves_with_its_ordered_partition(name: str, tmp_path: Path) -> None:
    clock = FakeClock()
    with closing(STORES[name](clock, tmp_path)) as source, closing(MemoryStore(clock)) as target:
        first, second = (replace(message(), partition=Partition("!order")) for _ in range(2))
        enqueue_all(source, first)
        (delivery,) = claim(source)
        source.settle(Settle(items=[Settlement(delivery, Suspend(3600 * 10**6, key=MESSAGE))]))
        enqueue_all(source, second)
        assert not any(Move(source, target, sleep=clock.advance).run())
        assert claim(target)[0].id == first.id
