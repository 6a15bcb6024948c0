"""Expired leases consume the retry budget, and a task that keeps killing its worker is dead-lettered (§2).

An expired lease is *blamed* if the task had started, or is assumed to have started.
"""

from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, names


def _lose_alone(kit: Kit, name: str, times: int, *, started: bool = False) -> None:
    for _ in range(times):
        assert kit.claim() == [name]
        if started:
            kit.start(name)
        kit.lose_leases()


def lost_leases_consume_the_retry_budget(kit: Kit) -> None:
    """Each blamed lease expiry consumes an attempt, and the task is dead after the last one (§2)."""
    kit.enqueue("A", max_attempts=3)
    _lose_alone(kit, "A", 2)
    assert kit.state("A") is TaskState.QUEUED
    _lose_alone(kit, "A", 1, started=True)
    info = kit.info("A")
    assert (info.state, info.reason, info.attempt) == (TaskState.FAILED, "max_attempts", 3)
    assert kit.claim() == []


def lost_leases_and_retries_share_the_budget(kit: Kit) -> None:
    """Retries and blamed expiries count together (§2)."""
    kit.enqueue("A", max_attempts=3)
    for _ in range(2):
        kit.claim()
        kit.retry("A")
    _lose_alone(kit, "A", 1, started=True)
    assert (kit.state("A"), kit.info("A").reason) == (TaskState.FAILED, "max_attempts")


def lost_only_attempt_is_never_repeated(kit: Kit) -> None:
    """``max_attempts=1`` means never twice, not even after a crash, once the task is marked started (§2)."""
    kit.enqueue("before", "A", max_attempts=1)
    kit.claim(2)
    kit.start("A")
    kit.lose_leases()
    assert kit.state("A") is TaskState.FAILED
    assert "A" not in kit.claim(9)


def lost_task_that_never_started_keeps_its_last_attempt(kit: Kit) -> None:
    """A last attempt is marked before it starts, so a lost task without that mark runs later (§2)."""
    kit.enqueue("A", "B", max_attempts=1)
    kit.enqueue("!x", partition="!x", max_attempts=2)
    kit.claim(3)
    kit.retry("!x")
    kit.claim()
    kit.lose_leases()
    assert sorted(kit.claim(9)) == ["!x", "A", "B"]
    assert [kit.info(name).attempt for name in ("!x", "A", "B")] == [1, 0, 0]


def ten_blamed_expiries_are_poison(kit: Kit) -> None:
    """For budgets above 10, ten blamed expiries make a task dead with the reason "poison" (§2)."""
    kit.enqueue("A", max_attempts=50)
    _lose_alone(kit, "A", 9)
    assert kit.state("A") is TaskState.QUEUED
    _lose_alone(kit, "A", 1)
    assert (kit.state("A"), kit.info("A").reason) == (TaskState.FAILED, "poison")


def ten_expiries_within_a_budget_of_ten_are_the_budget(kit: Kit) -> None:
    """With a budget of ten, the task exhausts its budget before it is classified as poison (§2)."""
    kit.enqueue("A", max_attempts=10)
    _lose_alone(kit, "A", 10, started=True)
    assert (kit.state("A"), kit.info("A").reason) == (TaskState.FAILED, "max_attempts")


def hundred_expiries_of_any_kind_are_poison(kit: Kit) -> None:
    """100 expiries make a task dead even if it was never blamed (§2)."""
    kit.enqueue("A", max_attempts=50)
    for number in range(100):
        assert kit.state("A") is TaskState.QUEUED
        first = f"first {number}"
        kit.enqueue(first, priority=9)
        assert kit.claim(2) == [first, "A"]
        kit.cancel(first)
        kit.lose_leases()
    info = kit.info("A")
    assert (info.state, info.reason, info.attempt) == (TaskState.FAILED, "poison", 0)


def hand_backs_are_never_poison(kit: Kit) -> None:
    """Yields count neither as attempts nor as expired leases (§2)."""
    kit.enqueue("A", max_attempts=1)
    for _ in range(120):
        kit.claim()
        kit.hand_back("A")
    assert (kit.state("A"), kit.info("A").attempt) == (TaskState.QUEUED, 0)


def rest_of_a_run_is_never_poison(kit: Kit) -> None:
    """Being requeued with the rest of a run never counts towards poison detection (§2)."""
    kit.enqueue("A", max_attempts=1000, partition="!x")
    kit.enqueue("B", max_attempts=1, partition="!x")
    for _ in range(110):
        assert kit.claim(2) == ["A", "B"]
        kit.retry("A")
    assert (kit.state("B"), kit.info("B").attempt) == (TaskState.QUEUED, 0)


def retries_are_never_poison(kit: Kit) -> None:
    """A task that fails without losing its lease can use its whole retry budget (§2)."""
    kit.enqueue("A", max_attempts=300)
    for _ in range(120):
        kit.claim()
        kit.retry("A")
    assert (kit.state("A"), kit.info("A").attempt) == (TaskState.QUEUED, 120)


def poison_spares_its_neighbours(kit: Kit) -> None:
    """Tasks claimed together with a poison task finish normally (§2)."""
    task_names = names("N", 5)
    kit.enqueue("poison", priority=1, max_attempts=50)
    kit.enqueue(*task_names, max_attempts=1)
    for _ in range(10):
        kit.claim(6)
        kit.lose_leases()
    assert kit.state("poison") is TaskState.FAILED
    assert kit.work_off() == task_names
