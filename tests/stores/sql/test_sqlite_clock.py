"""SQLite handles jumps of the machine's clock as docs/reference/guarantees.md describes."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace

from taskmq._model.durations import Moment
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq.testing.clock import FakeClock
from tests.stores.sql.helpers import acknowledge, claim, enqueue, enqueue_all, message

HOUR = 3600.0


@pytest.fixture
def clock() -> FakeClock:
    return FakeClock()


@pytest.fixture
def store(clock: FakeClock, tmp_path: Path) -> Iterator[Store]:
    """A file with one task that a worker holds, and one that is due in a minute."""
    with closing(open_store(f"sqlite:///{tmp_path}/tasks.db", clock=clock)) as store:
        enqueue_all(store, replace(message("later"), run_after=Moment(60_000_000, relative=True)))
        enqueue(store)
        yield store


def test_a_jump_forward_starts_early_and_ends_leases(store: Store, clock: FakeClock) -> None:
    """What is due within the jump starts, what runs is given to another worker, and one of the two ends counts."""
    deliveries = claim(store)
    clock.advance(HOUR)
    redelivered = claim(store)
    assert len(claim(store, queue="later")) == 1
    assert [delivery.id for delivery in redelivered] == [delivery.id for delivery in deliveries]
    assert acknowledge(store, deliveries) == [False]
    assert acknowledge(store, redelivered) == [True]


def test_backward_clock_jump_delays_timed_tasks(store: Store, clock: FakeClock) -> None:
    """Nothing is repeated and new tasks run; the delayed one, and what a dead worker held, come that much later."""
    dead = claim(store)
    enqueue(store)
    deliveries = claim(store)
    clock.advance(-HOUR)
    enqueue(store)
    assert acknowledge(store, deliveries + claim(store)) == [True, True]
    clock.advance(HOUR - 1)
    assert claim(store) == claim(store, queue="later") == []
    clock.advance(61)
    assert [delivery.id for delivery in claim(store)] == [delivery.id for delivery in dead]
    assert len(claim(store, queue="later")) == 1
