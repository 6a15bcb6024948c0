"""The waiter polls once for each wake-up and never spins."""

import threading
from collections.abc import Iterator
from typing import cast

import pytest

from taskmq import App
from taskmq._stores.base import Store as RealStore
from taskmq._stores.base import Wait
from taskmq._worker.claiming.waiter import Waiter, pause_before
from taskmq._worker.core.backoff import SharedFailures
from taskmq.errors import TransportUnavailable
from tests.support.signals import Record

pytestmark = pytest.mark.simulated


class Store:
    """Only what a waiter needs: ``alarm`` decides how each wait ends."""

    def __init__(self) -> None:
        self.waits: Record[Wait] = Record()
        self.alarm = threading.Event()
        self.fails = False

    def wait(self, params: Wait) -> bool:
        self.waits.add(params)
        assert self.alarm.wait(10)
        if self.fails:
            raise TransportUnavailable("told to fail")
        return True

    def wake(self) -> None:
        self.alarm.set()


class Site:
    def __init__(self) -> None:
        self.store = Store()
        self.wakes: Record[int] = Record()
        self.waiter = Waiter(cast(RealStore, self.store), lambda: ["q"], lambda: self.wakes.add(1), SharedFailures())
        self.thread = threading.Thread(target=self.waiter.run)
        self.thread.start()


@pytest.fixture
def site() -> Iterator[Site]:
    site = Site()
    yield site
    site.waiter.stop()
    site.thread.join(10)
    assert not site.thread.is_alive()


def test_waiter_waits_when_armed_and_notifies_once(site: Site) -> None:
    assert not site.waiter.was_woken()
    site.waiter.arm(claim_was_empty=False)
    site.waiter.arm(claim_was_empty=False)
    site.store.waits.wait()
    assert not site.waiter.was_woken()
    site.store.alarm.set()
    site.wakes.wait()
    assert site.waiter.was_woken()
    assert not site.waiter.was_woken()
    assert len(site.store.waits.items) == 1


@pytest.mark.parametrize(
    ("claim_was_empty", "without", "last_claim_size"), [(False, (), 1), (True, (), None), (False, [("h", "")], None)]
)
def test_store_may_skip_its_poll_only_while_tasks_arrive(site: Site, claim_was_empty, without, last_claim_size) -> None:
    site.waiter.arm(claim_was_empty, without, 1)
    site.store.waits.wait()
    assert site.store.waits.items[0].last_claim_size == last_claim_size


def test_new_exclusion_ends_the_wait(site: Site) -> None:
    site.waiter.arm(False, [("first", "")])
    site.store.waits.wait()
    site.waiter.exclude([("first", "")])
    assert not site.store.alarm.is_set()
    site.waiter.exclude([("first", ""), ("second", "")])
    site.wakes.wait()


def test_waiter_can_be_rearmed(site: Site) -> None:
    site.store.alarm.set()
    for number in range(1, 4):
        site.waiter.arm(claim_was_empty=False)
        site.wakes.wait(number)
    assert len(site.store.waits.items) == 3


def test_store_error_wakes_fetch_loop(site: Site) -> None:
    site.store.fails = True
    site.store.alarm.set()
    site.waiter.arm(claim_was_empty=False)
    site.wakes.wait()
    assert site.waiter.was_woken()


def test_stop_cuts_a_wait_short(site: Site) -> None:
    site.waiter.arm(claim_was_empty=False)
    site.store.waits.wait()
    site.waiter.stop()
    site.thread.join(10)
    assert not site.thread.is_alive()


def test_spurious_wakeups_back_off() -> None:
    """The worker does not spin if a wait returns immediately although nothing can be claimed."""
    assert [pause_before(n) for n in range(6)] == [0.0, 0.0, 0.0, 0.001, 0.002, 0.004]
    assert pause_before(1000) == 0.25


def test_worker_waits_for_new_tasks_when_a_short_task_turns_long() -> None:
    """Short tasks postpone the waiter, which must still be armed if their outcome does not arrive."""
    blocked, released = threading.Event(), threading.Event()
    with App("memory://") as app:

        @app.task
        def step(action: str) -> None:
            if action == "block":
                blocked.set()
                released.wait(30)
            elif action == "release":
                released.set()

        ordered = step.using(ordered_by="x")
        app.enqueue_many([ordered.message(action) for action in [*["pass"] * 50, "block"]])
        with app.worker(concurrency=2):
            assert blocked.wait(10)
            step.enqueue("release")
            assert released.wait(10)
