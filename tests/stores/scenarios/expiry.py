"""``expires`` (start by) and ``deadline`` (finish by) (§2)."""

from collections.abc import Callable

from taskmq._stores.base import Maintain
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, names

EXPIRED = TaskState.EXPIRED


def expires_ends_a_task_that_was_not_started(kit: Kit) -> None:
    """A task that is not started by ``expires`` becomes EXPIRED and never runs (§2)."""
    kit.enqueue("A", expires=10)
    kit.advance(10)
    assert kit.claim() == []
    info = kit.info("A")
    assert (info.state, info.attempt, info.epoch) == (EXPIRED, 0, 0)
    assert info.finished_at == kit.now


def expires_lets_a_task_run_before(kit: Kit) -> None:
    """Before ``expires``, the task is claimed like any other (§2)."""
    kit.enqueue("A", expires=10)
    kit.advance(9)
    assert kit.claim() == ["A"]
    kit.ack("A")
    kit.advance(5)
    kit.maintain()
    assert kit.state("A") is TaskState.SUCCEEDED


def expires_spares_what_was_started_in_time(kit: Kit) -> None:
    """A task that started in time may run past ``expires``; only ``deadline`` limits when it finishes (§2)."""
    kit.enqueue("A", expires=10)
    kit.claim()
    kit.start("A")
    kit.advance(20)
    kit.maintain()
    assert kit.state("A") is TaskState.RUNNING
    kit.ack("A")
    assert kit.state("A") is TaskState.SUCCEEDED


def expires_ends_what_is_handed_back_too_late(kit: Kit) -> None:
    """If a worker yields an unstarted task after ``expires``, the next claim expires it (§2)."""
    kit.enqueue("A", expires=10)
    kit.claim()
    kit.advance(10)
    kit.hand_back("A")
    assert kit.claim() == []
    assert kit.state("A") is EXPIRED


def expires_is_noticed_by_maintenance(kit: Kit) -> None:
    """Maintenance expires tasks without any claim (§2)."""
    kit.enqueue("A", expires=10)
    kit.advance(10)
    kit.maintain()
    assert kit.state("A") is EXPIRED


def expires_ends_a_scheduled_task(kit: Kit) -> None:
    """A task that is due only after it expires never runs (§2)."""
    kit.enqueue("A", delay=20, expires=10)
    kit.advance(30)
    assert kit.claim() == []
    assert kit.state("A") is EXPIRED


def expires_spares_only_a_retry_without_a_delay(kit: Kit) -> None:
    """A retry with a delay keeps ``expires``, and one without a delay ends it (§2)."""
    kit.enqueue("delayed", "immediate", expires=10)
    kit.claim(2)
    kit.retry("delayed", delay=20)
    kit.retry("immediate", delay=0)
    kit.advance(20)
    assert kit.claim(2) == ["immediate"]


def expires_takes_no_turn(kit: Kit) -> None:
    """A claim takes no turn for the expired tasks that it skips (§11)."""
    kit.enqueue(*names("late ", 10), queue="a", expires=10)
    kit.enqueue(*names("a ", 10), queue="a")
    kit.enqueue(*names("b ", 10), queue="b")
    kit.advance(10)
    assert kit.claim_one_by_one(4, "a", "b") == ["a 1", "b 1", "a 2", "b 2"]
    assert kit.stats("a").served == 2


def expires_takes_no_turn_of_a_partition(kit: Kit) -> None:
    """A partition whose head expired competes with its next task (§11)."""
    kit.enqueue("late", partition="!x", expires=10)
    kit.enqueue("x", partition="!x")
    kit.enqueue("y", partition="y")
    kit.advance(10)
    assert sorted(kit.claim(2)) == ["x", "y"]


def expires_of_a_crowd_hides_no_work(kit: Kit) -> None:
    """Claiming again while ``more`` is set finds work behind any number of expired tasks (§11)."""
    kit.enqueue(*names("late ", 900), expires=10)
    kit.enqueue("A")
    kit.advance(10)
    assert kit.claim() == ["A"]
    assert kit.stats().ready == 0


# ── deadline ──


def deadline_ends_a_task_that_waits(kit: Kit) -> None:
    """A task that waits beyond its deadline is EXPIRED and never runs (§2)."""
    kit.enqueue("A", deadline=10)
    kit.advance(10)
    assert (kit.claim(), kit.state("A")) == ([], EXPIRED)


def deadline_ends_a_task_when_its_worker_reports_late(kit: Kit) -> None:
    """After its deadline, a task becomes EXPIRED when its worker reports any outcome except success (§2)."""
    reports: list[Callable[[str], None]] = [kit.retry, lambda name: kit.defer(name, 0), kit.hand_back, kit.die]
    for number, report in enumerate(reports):
        name = f"A{number}"
        kit.enqueue(name, deadline=10)
        kit.claim()
        kit.start(name)
        kit.advance(10)
        assert kit.state(name) is TaskState.RUNNING
        report(name)
        assert kit.state(name) is EXPIRED


def deadline_ends_a_task_when_its_lease_ends(kit: Kit) -> None:
    """After its deadline, a running task becomes EXPIRED when its lease expires (§2)."""
    kit.enqueue("A", deadline=10)
    kit.claim()
    kit.advance(LEASE)
    assert (kit.claim(), kit.state("A")) == ([], EXPIRED)


def deadline_gives_way_to_an_ack(kit: Kit) -> None:
    """An ack after the deadline succeeds if the task has not been expired yet (§2)."""
    kit.enqueue("A", deadline=10)
    kit.claim()
    kit.advance(15)
    kit.ack("A", result=1)
    assert (kit.state("A"), kit.info("A").result) == (TaskState.SUCCEEDED, 1)


def deadline_allows_retries_before(kit: Kit) -> None:
    """Retries run normally before the deadline, but one that becomes due after it never runs (§2)."""
    kit.enqueue("A", deadline=10)
    kit.claim()
    kit.retry("A", delay=5)
    kit.advance(5)
    assert kit.claim() == ["A"]
    kit.retry("A", delay=60)
    kit.advance(60)
    assert (kit.claim(), kit.state("A")) == ([], EXPIRED)


def deadline_of_a_head_lets_its_partition_go_on(kit: Kit) -> None:
    """An ordered partition continues with its next task when its head expires (§2, §6)."""
    kit.enqueue("A", partition="!x", deadline=10)
    kit.enqueue("B", partition="!x")
    kit.claim()
    kit.advance(10)
    kit.defer("A", delay=0)
    assert kit.state("A") is EXPIRED
    assert kit.claim() == ["B"]


def expires_ends_more_partitions_than_a_claim_takes(kit: Kit) -> None:
    """Claims find runnable partitions behind any number of partitions whose tasks have expired (§11, claims)."""
    kit.enqueue("plain", "plain2")
    for number in range(12):
        kit.enqueue(f"late{number}", partition=f"!late{number}", expires=5)
    kit.enqueue("p0", partition="!p0", priority=1)
    kit.advance(5)
    assert kit.claim(1) == ["p0"]


def maintain_tells_of_more_that_expired(kit: Kit) -> None:
    """One maintenance call expires tasks up to its limit and reports that more remain (base.py, Maintain)."""
    kit.enqueue(*names("late", 5), expires=1)
    kit.advance(2)
    first = kit.store.maintain(Maintain(limit=3))
    assert first.more
    assert sum(kit.state(name) is TaskState.EXPIRED for name in names("late", 5)) == 3
    while kit.store.maintain(Maintain(limit=3)).more:
        pass
    assert all(kit.state(name) is TaskState.EXPIRED for name in names("late", 5))
