"""Cancellation: a waiting task is cancelled immediately, and a running task is asked to stop (§2)."""

from collections.abc import Callable

from taskmq._utils.clock import SECOND
from taskmq.outcome import Dead, Defer, Retry, Yield
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit

CANCELLED = TaskState.CANCELLED


def cancel_ends_a_waiting_task_at_once(kit: Kit) -> None:
    """QUEUED, SCHEDULED and RETRYING tasks are CANCELLED immediately and never run (§2)."""
    kit.enqueue("retrying")
    kit.claim()
    kit.retry("retrying", delay=10)
    kit.enqueue("queued")
    kit.enqueue("scheduled", delay=10)
    assert kit.cancel("queued", "scheduled", "retrying") == [CANCELLED] * 3
    assert kit.states("queued", "scheduled", "retrying") == [CANCELLED] * 3
    assert kit.info("queued").finished_at == kit.now
    kit.advance(10)
    assert kit.claim(9) == []


def cancel_answers_in_order_and_for_the_unknown(kit: Kit) -> None:
    """``cancel`` returns each task's resulting state, in order, with None for unknown ids (base.py)."""
    kit.enqueue("done", "running")
    kit.claim()
    kit.ack("done")
    kit.claim()
    kit.enqueue("queued")
    kit.message("unknown")
    states = kit.cancel("unknown", "done", "queued", "running")
    assert states == [None, TaskState.SUCCEEDED, CANCELLED, TaskState.RUNNING]


def cancel_changes_no_terminal_state(kit: Kit) -> None:
    """A terminal state never changes (§2)."""
    kit.enqueue("done", "dead")
    kit.enqueue("late", expires=1, delay=5)
    kit.claim(2)
    kit.ack("done")
    kit.die("dead")
    kit.advance(1)
    kit.maintain()
    ends = [TaskState.SUCCEEDED, TaskState.FAILED, TaskState.EXPIRED]
    assert kit.cancel("done", "dead", "late") == ends
    assert kit.states("done", "dead", "late") == ends


def cancel_asks_a_running_task_to_stop(kit: Kit) -> None:
    """Cancelling a RUNNING task records a request, which its worker receives with the next heartbeat (§2)."""
    kit.enqueue("A", "B")
    kit.claim(2)
    assert (kit.renew("A").cancel, kit.info("A").cancel_requested) == (False, False)
    assert kit.cancel("A") == [TaskState.RUNNING]
    assert (kit.state("A"), kit.info("A").cancel_requested) == (TaskState.RUNNING, True)
    assert (kit.renew("A").cancel, kit.renew("B").cancel) == (True, False)
    assert kit.renew("A").cancel


def cancel_gives_way_to_an_ack(kit: Kit) -> None:
    """With a cancel request pending an ack still succeeds (§2)."""
    kit.enqueue("A")
    kit.claim()
    kit.cancel("A")
    kit.ack("A", result=1)
    assert (kit.state("A"), kit.info("A").result) == (TaskState.SUCCEEDED, 1)


def cancel_decides_every_other_outcome(kit: Kit) -> None:
    """With a cancel request pending, every outcome except ack results in CANCELLED (§2)."""
    for outcome in (Retry(0), Retry(10), Defer(0), Yield(), Dead("failed")):
        kit.enqueue("A")
        kit.claim()
        kit.start("A")
        kit.cancel("A")
        assert kit.settle("A", outcome)
        assert kit.state("A") is CANCELLED, outcome
        kit.advance(10)
        assert kit.claim() == []


def cancel_decides_an_ended_lease(kit: Kit) -> None:
    """With a cancel request pending, lease expiry results in CANCELLED, whether or not the task started (§2)."""
    kit.enqueue("A", "B")
    kit.claim(2)
    kit.cancel("A", "B")
    kit.lose_leases()
    assert kit.states("A", "B") == [CANCELLED, CANCELLED]
    assert kit.claim(9) == []


def cancel_request_ends_with_its_task(kit: Kit) -> None:
    """A cancel request does not affect the same worker's next task (§2)."""
    kit.enqueue("A", "B")
    kit.claim()
    kit.cancel("A")
    kit.hand_back("A")
    assert kit.claim() == ["B"]
    assert not kit.renew("B").cancel


def cancel_of_a_head_lets_its_partition_go_on(kit: Kit) -> None:
    """An ordered partition continues with its next task when its waiting head is cancelled (§6)."""
    kit.enqueue("A", "B", partition="!x")
    kit.cancel("A")
    assert kit.claim() == ["B"]


def cancel_of_a_running_head_lets_its_partition_go_on(kit: Kit) -> None:
    """A cancelled running head frees its ordered partition when it is settled, whatever the outcome (§6)."""
    ends: list[Callable[[str], None]] = [kit.retry, kit.die, kit.hand_back]
    kit.configure(on_dead="hold")
    for number, end in enumerate(ends):
        kit.enqueue(f"A{number}", f"B{number}", partition="!x")
        assert kit.claim() == [f"A{number}"]
        kit.cancel(f"A{number}")
        end(f"A{number}")
        assert kit.claim() == [f"B{number}"]
        kit.ack(f"B{number}")


def cancel_of_the_middle_keeps_the_order(kit: Kit) -> None:
    """Cancelling inside an ordered partition leaves the others in order (§6)."""
    kit.enqueue("A", "B", "C", partition="!x")
    kit.cancel("B")
    assert kit.work_off() == ["A", "C"]


def cancel_leaves_no_partition_behind(kit: Kit) -> None:
    """A partition is removed when its last task is cancelled (§6)."""
    kit.enqueue("A", partition="!x")
    kit.enqueue("B", partition="y", delay=10)
    kit.cancel("A", "B")
    assert kit.store.partitions("q") == []


def cancel_of_a_blocked_head_leaves_no_partition_behind(kit: Kit) -> None:
    """No record of a partition remains after the delay of its cancelled retry has passed (§6)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.retry("A", delay=10)
    assert kit.cancel("A") == [CANCELLED]
    kit.advance(10)
    kit.maintain()
    assert kit.store.partitions("q") == []


def cancel_takes_the_same_task_twice(kit: Kit) -> None:
    """Cancelling again changes nothing (§2)."""
    kit.enqueue("A")
    assert kit.cancel("A") == [CANCELLED]
    before = kit.info("A")
    kit.advance(1)
    assert kit.cancel("A") == [CANCELLED]
    assert kit.info("A") == before


def cancel_of_the_head_that_blocks_frees_its_partition(kit: Kit) -> None:
    """Cancelling the head that blocks an ordered partition unblocks the partition (§6)."""
    kit.enqueue("A", "B", partition="!x")
    assert kit.claim() == ["A"]
    kit.settle("A", Retry(300 * SECOND))
    assert kit.claim(9) == []
    kit.cancel("A")
    assert kit.claim(9) == ["B"]
