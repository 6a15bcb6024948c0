"""Waiting for a task to finish (base.py, watch), and the store's clock and diagnostics (base.py, now, checkup)."""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from taskmq._stores.base import Store
from taskmq.errors import TransportError
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs

TIMEOUT = 10.0
"""The timeout in seconds for events that should happen immediately."""
SOON = TIMEOUT / 2
SHORT = 0.02


def _assert_woken_by(kit: Kit, name: str, change: Callable[[], object], store: Store | None = None) -> None:
    """Assert that the change promptly makes a ``watch`` of the task report that it has finished."""
    entered = threading.Event()

    def watch() -> bool:
        entered.set()
        return (store or kit.store).watch(kit.id(name), TIMEOUT)

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(watch)
        entered.wait(TIMEOUT)
        begun = time.monotonic()
        change()
        assert future.result(2 * TIMEOUT), f"watch did not report that {name} finished"
        assert time.monotonic() - begun < SOON


def watch_returns_at_once_for_what_has_ended(kit: Kit) -> None:
    """``watch`` returns immediately for an unknown task or a task in any terminal state (base.py, watch)."""
    kit.enqueue("done", "dead", "cancelled", "gone")
    kit.claim(4)
    kit.ack("done")
    kit.die("dead")
    kit.cancel("cancelled")
    kit.retry("cancelled")
    kit.ack("gone")
    kit.store.purge([kit.id("gone")])
    kit.message("unknown")
    for name in ("done", "dead", "cancelled", "gone", "unknown"):
        begun = time.monotonic()
        assert kit.store.watch(kit.id(name), TIMEOUT)
        assert time.monotonic() - begun < SOON


def watch_gives_up_after_its_timeout(kit: Kit) -> None:
    """``watch`` returns False after its timeout for a queued, delayed, running or retrying task (base.py, watch)."""
    kit.enqueue("A", delay=60)
    assert not kit.store.watch(kit.id("A"), SHORT)
    kit.enqueue("B")
    assert not kit.store.watch(kit.id("B"), 0)
    kit.claim()
    assert not kit.store.watch(kit.id("B"), SHORT)
    kit.retry("B", delay=60)
    assert not kit.store.watch(kit.id("B"), SHORT)


def watch_is_ended_by_an_ack(kit: Kit) -> None:
    """``watch`` returns as soon as the task succeeds (base.py, watch)."""
    kit.enqueue("A")
    kit.claim()
    _assert_woken_by(kit, "A", lambda: kit.ack("A", result=1))
    assert kit.info("A").result == 1


def watch_is_ended_by_a_death(kit: Kit) -> None:
    """``watch`` returns as soon as the task is dead-lettered (base.py, watch)."""
    kit.enqueue("A")
    kit.claim()
    _assert_woken_by(kit, "A", lambda: kit.die("A"))


def watch_is_ended_by_a_lost_lease(kit: Kit) -> None:
    """``watch`` returns when the lease of the task's last attempt expires (base.py, watch; §2)."""
    kit.enqueue("A", max_attempts=1)
    kit.claim()
    kit.start("A")
    _assert_woken_by(kit, "A", kit.lose_leases)
    assert kit.state("A") is TaskState.FAILED


def watch_is_ended_by_a_skip(kit: Kit) -> None:
    """``watch`` returns as soon as an operator skips the watched partition head (base.py, watch, skip_head)."""
    kit.enqueue("A", partition="!x")
    _assert_woken_by(kit, "A", lambda: kit.store.skip_head("q", "!x"))


def watch_is_ended_when_nothing_is_kept(kit: Kit) -> None:
    """``watch`` returns when a task without retention finishes and is deleted (base.py, watch)."""
    kit.enqueue("A", retention=0)
    kit.claim()
    _assert_woken_by(kit, "A", lambda: kit.ack("A"))
    assert kit.look("A") is None


def watch_goes_on_over_retries(kit: Kit) -> None:
    """``watch`` keeps waiting through retries until the task finishes (base.py, watch)."""
    kit.enqueue("A", max_attempts=9)

    def fail_then_succeed() -> None:
        for _ in range(3):
            kit.claim()
            kit.retry("A")
        kit.claim()
        kit.ack("A")

    _assert_woken_by(kit, "A", fail_then_succeed)
    assert kit.state("A") is TaskState.SUCCEEDED


def watch_of_a_replayed_task_waits_again(kit: Kit) -> None:
    """``watch`` waits again for a dead letter that has been replayed (base.py, watch; §2)."""
    kit.enqueue("A")
    kit.claim()
    kit.die("A")
    kit.replay("A")
    assert not kit.store.watch(kit.id("A"), SHORT)
    kit.claim()
    _assert_woken_by(kit, "A", lambda: kit.ack("A"))


def watch_lets_each_watcher_have_his_own_task(kit: Kit) -> None:
    """Concurrent watchers each return when their own task finishes (base.py, watch)."""
    names = [f"T{number}" for number in range(6)]
    kit.enqueue(*names)
    kit.claim(6)
    with ThreadPoolExecutor(12) as pool:
        watches = {name: [pool.submit(kit.store.watch, kit.id(name), TIMEOUT) for _ in range(2)] for name in names}
        for name in reversed(names):
            assert not any(watch.done() for watch in watches[name])
            kit.ack(name)
            assert all(watch.result(2 * TIMEOUT) for watch in watches[name])


@needs("shared")
def watch_sees_what_another_store_does(kit: Kit) -> None:
    """``watch`` returns when another process finishes the task (base.py, watch)."""
    other = kit.open()
    kit.enqueue("A")
    kit.claim()
    _assert_woken_by(kit, "A", lambda: kit.ack("A"), store=other)


def close_ends_a_watch(kit: Kit) -> None:
    """Closing a store ends a blocked ``watch`` (base.py, close)."""
    kit.enqueue("A")

    def watch() -> bool:
        try:
            return kit.store.watch(kit.id("A"), TIMEOUT)
        except TransportError:
            return False

    with ThreadPoolExecutor(1) as pool:
        begun = time.monotonic()
        future = pool.submit(watch)
        kit.store.close()
        assert not future.result(2 * TIMEOUT)
    assert time.monotonic() - begun < SOON


def now_is_the_store_s_clock(kit: Kit) -> None:
    """``now`` reads the clock that determines due times and lease expiry (base.py, now; §9)."""
    assert kit.store.now() == kit.now
    kit.advance(12.345678)
    assert kit.store.now() == kit.now
    kit.enqueue("A")
    assert kit.info("A").created_at == kit.store.now()


def checkup_says_what_to_do(kit: Kit) -> None:
    """Each finding has a check name, a severity, a description of the problem and a fix (base.py, Finding)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    for finding in kit.store.checkup():
        assert finding.level in ("error", "warning")
        assert all(text.strip() for text in (finding.check, finding.text, finding.fix)), finding


def checkup_changes_nothing(kit: Kit) -> None:
    """``checkup`` does not change tasks, leases or counts (base.py, checkup)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    before = (kit.store.stats(), kit.info("A"), kit.info("B"))
    kit.store.checkup()
    assert (kit.store.stats(), kit.info("A"), kit.info("B")) == before


def watch_is_ended_by_a_cancel(kit: Kit) -> None:
    """``watch`` returns as soon as a waiting task is cancelled (base.py, watch)."""
    kit.enqueue("A")
    _assert_woken_by(kit, "A", lambda: kit.cancel("A"))


def watch_is_ended_by_an_expiry(kit: Kit) -> None:
    """``watch`` returns as soon as the task expires (base.py, watch; §2)."""
    kit.enqueue("A", expires=5)

    def expire() -> None:
        kit.advance(5)
        kit.claim()

    _assert_woken_by(kit, "A", expire)
    assert kit.state("A") is TaskState.EXPIRED


def watch_is_ended_by_housekeeping(kit: Kit) -> None:
    """``watch`` returns when maintenance expires the task (base.py, watch; §2)."""
    kit.enqueue("A", expires=5)

    def expire() -> None:
        kit.advance(5)
        kit.maintain()

    _assert_woken_by(kit, "A", expire)
    assert kit.state("A") is TaskState.EXPIRED


def watch_is_ended_by_a_flush(kit: Kit) -> None:
    """``watch`` returns when a flush deletes the task (base.py, watch, flush)."""
    kit.enqueue("A")
    _assert_woken_by(kit, "A", kit.store.flush)


def awatch_returns_by_its_timeout_and_changes_nothing(kit: Kit) -> None:
    """``awatch`` returns although its task has not finished, so that the caller reads the task again (base.py)."""
    kit.enqueue("A")
    asyncio.run(asyncio.wait_for(kit.store.awatch(kit.id("A"), SHORT), TIMEOUT))
    assert kit.work_off() == ["A"]
