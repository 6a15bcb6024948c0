"""Waiting for work, waking, closing and reopening a store, and namespace isolation (base.py)."""

import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from taskmq._model.queue import Limit
from taskmq._stores.base import Extend, Find, Maintain, Renewal, Settle, Settlement, Wait, WorkerInfo
from taskmq.errors import ConfigError, TransportError
from taskmq.outcome import Ack
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs

TIMEOUT = 20.0
"""The timeout in seconds for events that should happen immediately."""
SOON = TIMEOUT / 2


def _while_waiting(kit: Kit, change: Callable[[], object], repeat: bool = True) -> tuple[bool, float]:
    """Apply a change while a thread is in ``wait``. Return the result of the wait and its duration.

    With ``repeat``, the change is repeated until the wait returns, because the caller cannot observe when the thread
    starts waiting.
    """
    entered = threading.Event()

    def wait() -> bool:
        entered.set()
        return kit.store.wait(Wait(queues=["q"], timeout=TIMEOUT))

    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(wait)
        entered.wait(TIMEOUT)
        begun = time.monotonic()
        change()
        while repeat and not future.done() and time.monotonic() - begun < TIMEOUT:
            change()
            threading.Event().wait(0.01)
        return future.result(2 * TIMEOUT), time.monotonic() - begun


def wait_returns_at_once_while_there_is_work(kit: Kit) -> None:
    """``wait`` returns immediately if a task can be claimed (base.py)."""
    kit.enqueue("A")
    begun = time.monotonic()
    assert kit.store.wait(Wait(queues=["other", "q"], timeout=TIMEOUT))
    assert time.monotonic() - begun < SOON


def wait_returns_at_once_for_what_fell_due(kit: Kit) -> None:
    """``wait`` returns immediately for a due task, even if it has not been promoted (base.py; §4)."""
    kit.enqueue("A", delay=10)
    kit.advance(10)
    assert kit.store.wait(Wait(queues=["q"], timeout=0.1))


def wait_returns_at_once_for_ended_leases(kit: Kit) -> None:
    """``wait`` returns immediately for an expired lease, even if it has not been reaped (base.py; §2)."""
    kit.enqueue("A")
    kit.claim()
    kit.advance(60)
    assert kit.store.wait(Wait(queues=["q"], timeout=0.1))


def wait_gives_up_after_its_timeout(kit: Kit) -> None:
    """Without work, ``wait`` returns False after its timeout (base.py)."""
    kit.enqueue("elsewhere", queue="other")
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.02))


def wait_ignores_what_cannot_be_claimed(kit: Kit) -> None:
    """``wait`` ignores paused or full queues, busy or blocked partitions, and tasks that are not due (base.py)."""
    kit.configure("paused", paused=True)
    kit.configure("full", max_running=1)
    kit.enqueue("A", queue="paused")
    kit.enqueue("B", "C", queue="full")
    kit.claim(1, "full")
    kit.enqueue("D", "E", queue="busy", partition="!x")
    kit.claim(1, "busy")
    kit.enqueue("F", queue="blocked", partition="!x")
    kit.claim(1, "blocked")
    kit.retry("F", delay=60)
    kit.enqueue("G", queue="later", delay=60)
    assert not kit.store.wait(Wait(queues=["paused", "full", "busy", "blocked", "later"], timeout=0.02))


def wait_is_ended_by_an_enqueue(kit: Kit) -> None:
    """``wait`` returns when a task is enqueued in one of its queues (base.py)."""
    numbers = iter(range(10**6))
    has_work, took = _while_waiting(kit, lambda: kit.enqueue(f"T{next(numbers)}"))
    assert has_work
    assert took < SOON


def wait_is_ended_by_what_becomes_claimable(kit: Kit) -> None:
    """``wait`` returns when a settle frees an ordered partition (base.py)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    has_work, took = _while_waiting(kit, lambda: kit.ack("A"), repeat=False)
    assert has_work
    assert took < SOON


def wait_is_ended_by_what_falls_due_meanwhile(kit: Kit) -> None:
    """``wait`` returns when a delayed task that was enqueued during the wait becomes due (settings.md)."""

    def enqueue_and_pass_time() -> None:
        kit.enqueue("later", delay=0.05)
        kit.advance(0.06)

    has_work, took = _while_waiting(kit, enqueue_and_pass_time, repeat=False)
    assert has_work
    assert took < SOON


def wake_ends_a_wait(kit: Kit) -> None:
    """``wake`` makes a blocked ``wait`` return immediately, reporting no work (base.py)."""
    has_work, took = _while_waiting(kit, kit.store.wake)
    assert not has_work
    assert took < SOON


def wake_leaves_no_trace(kit: Kit) -> None:
    """Calling ``wake`` with no waiter does not stop a later ``wait`` from finding work (base.py)."""
    kit.store.wake()
    kit.enqueue("A")
    assert kit.store.wait(Wait(queues=["q"], timeout=TIMEOUT))


def close_ends_every_verb(kit: Kit) -> None:
    """Operations on a closed store raise TransportError, but closing it again is allowed (base.py)."""
    kit.enqueue("A")
    kit.claim()
    kit.store.close()
    kit.store.close()
    operations: list[Callable[[], object]] = [
        *(
            lambda: kit.enqueue("B"),
            kit.request_claim,
            lambda: kit.hand_back("A"),
            lambda: kit.renew("A"),
            kit.maintain,
        ),
        *(lambda: kit.state("A"), kit.find, kit.stats, lambda: kit.cancel("A"), lambda: kit.partition("!x")),
        *(lambda: kit.store.lock("l", "me", 1), lambda: kit.store.unlock("l", "me"), lambda: kit.store.forget("w")),
        *(kit.store.workers, lambda: kit.store.pause_queue("q", True), lambda: kit.replay("A"), kit.store.flush),
        *(lambda: kit.store.purge([kit.id("A")]), lambda: kit.store.wait(Wait(queues=["q"], timeout=0.01))),
    ]
    for number, operation in enumerate(operations):
        try:
            operation()
        except TransportError:
            continue
        raise AssertionError(f"operation {number} succeeded although the store is closed")


def close_ends_a_wait(kit: Kit) -> None:
    """Closing a store makes a blocked wait return (base.py)."""

    def ask() -> bool:
        try:
            return kit.store.wait(Wait(queues=["q"], timeout=TIMEOUT))
        except TransportError:
            return False

    with ThreadPoolExecutor(1) as pool:
        begun = time.monotonic()
        future = pool.submit(ask)
        kit.store.close()
        assert not future.result(2 * TIMEOUT)
    assert time.monotonic() - begun < SOON


@needs("durable")
def close_loses_nothing(kit: Kit) -> None:
    """Enqueued, claimed, delayed and settled tasks survive closing and reopening the store (§10.1)."""
    kit.configure(weight=3, on_dead="hold")
    kit.enqueue("done", "running", "queued", "blocked", partition="p", key_until="retention")
    kit.enqueue("later", delay=60, key="k")
    kit.claim(2)
    kit.ack("done", result=[1])
    before = kit.store.get([kit.id(name) for name in ("done", "running", "queued", "blocked", "later")])
    stats = kit.store.stats()
    kit.store.close()
    kit.store = kit.open()
    assert kit.store.get([kit.id(name) for name in ("done", "running", "queued", "blocked", "later")]) == before
    assert kit.store.stats() == stats
    assert kit.enqueue("again", delay=60, key="k")[0].duplicate
    kit.ack("running")
    assert kit.claim(9) == ["queued", "blocked"]


@needs("durable")
def close_keeps_leases_and_epochs(kit: Kit) -> None:
    """Leases and epochs still fence stale workers after the store is reopened (§1)."""
    kit.enqueue("A")
    kit.claim()
    stale = kit.delivery("A")
    kit.store.close()
    kit.store = kit.open()
    assert kit.claim() == []
    kit.lose_leases()
    kit.claim()
    assert kit.renew(stale).lease_until is None
    kit.ack("A")
    assert kit.state("A") is TaskState.SUCCEEDED


def places_are_apart(kit: Kit) -> None:
    """Namespaces share no tasks, keys, queues or locks, and are flushed separately (§7, scope; base.py)."""
    other = kit.elsewhere()
    kit.enqueue("A", key="k", args=[1])
    kit.enqueue("B", key="k", args=[2], store=other)
    kit.store.pause_queue("q", True)
    assert kit.store.lock("leader", "one", 60_000_000)
    assert other.lock("leader", "two", 60_000_000)
    assert other.get([kit.id("A")]) == [None]
    assert kit.claim(9, store=other) == ["B"]
    other.flush()
    assert kit.state("A") is TaskState.QUEUED


def places_know_nothing_of_each_other(kit: Kit) -> None:
    """No operation reads or changes another namespace's tasks, workers, limits or partitions (§7, scope; base.py)."""
    other = kit.elsewhere()
    kit.enqueue("A", "B", partition="!x", limit=Limit("k", 1))
    kit.enqueue("dead")
    kit.claim(9, lease=3600)
    kit.die("dead")
    kit.store.heartbeat(_row("w1"), 60_000_000)
    ids = [kit.id(name) for name in ("A", "B", "dead")]
    assert other.get(ids) == [None] * 3
    assert other.cancel(ids) == [None] * 3
    assert other.replay(ids) == [False] * 3
    assert other.purge(ids) == 0
    assert (other.find(Find()).tasks, other.stats(), other.workers()) == ([], [], [])
    assert (other.limits(), other.partitions("q")) == ([], [])
    assert other.watch(kit.id("A"), TIMEOUT)
    other.pause_queue("q", True)
    other.pause_partition("q", "!x", True)
    assert not other.skip_head("q", "!x")
    other.forget("w1")
    other.heartbeat(_row("w1"), 1)
    other.lock("leader", "one", 60_000_000)
    other.unlock("leader", "one")
    kit.advance(60)
    other.maintain(Maintain())
    assert other.delete_queue("q")
    other.flush()
    assert kit.states("A", "B", "dead") == [TaskState.RUNNING, TaskState.QUEUED, TaskState.FAILED]
    assert kit.limit("k") == (1, 0)
    kit.ack("A")
    assert kit.claim(9) == ["B"]


def places_keep_workers_of_one_name_apart(kit: Kit) -> None:
    """Two namespaces can register, list and remove workers with the same id independently (base.py)."""
    other = kit.elsewhere()
    kit.store.heartbeat(_row("w1"), 60_000_000)
    other.heartbeat(_row("w1"), 60_000_000)
    assert [[worker.id for worker in store.workers()] for store in (kit.store, other)] == [["w1"], ["w1"]]
    other.forget("w1")
    assert [[worker.id for worker in store.workers()] for store in (kit.store, other)] == [["w1"], []]


def places_refuse_deliveries_of_each_other(kit: Kit) -> None:
    """A delivery from another namespace is treated as a lost lease and changes nothing (§1)."""
    other = kit.elsewhere()
    kit.enqueue("A", "B", limit=Limit("k", 2))
    kit.enqueue("C", store=other)
    kit.claim(2)
    assert other.settle(Settle(items=[Settlement(kit.delivery("A"), Ack())])) == [False]
    (renewed,) = other.extend(Extend(items=[Renewal(kit.delivery("A"), True)]))
    assert renewed.lease_until is None
    assert (kit.state("A"), kit.info("A").attempt, kit.limit("k")) == (TaskState.RUNNING, 0, (2, 0))
    kit.ack("A", "B")


def _row(worker_id: str) -> WorkerInfo:
    return WorkerInfo(
        id=worker_id, host="h", pid=1, queues=["q"], pool="solo", concurrency=1, version="1", started_at=0
    )


def new_store_reports_no_problem(kit: Kit) -> None:
    """A new store has no held delays, and no namespace, schedule or quota of a server (base.py)."""
    errors = {finding.check for finding in kit.store.quick_checkup() if finding.level == "error"}
    assert errors <= {"durability"}  # the servers of the tests do not wait for their disks
    assert kit.store.check_delays() == []
    assert kit.store.server_namespace_conflict() is None
    assert kit.store.next_exclusive_tick("unknown") is None
    with suppress(ConfigError):  # a SQL store reads the tables of a server, which this database lacks
        assert kit.store.allowances() is None
