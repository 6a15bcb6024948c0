"""Delays: a task that is not due cannot be claimed and blocks no other task (§4, §6)."""

from taskmq._model.durations import Moment
from taskmq.state import TaskState
from tests.stores.scenarios.kit import SECOND, Kit, names


def claim_waits_for_the_due_time(kit: Kit) -> None:
    """A delayed task is SCHEDULED until it is due, then QUEUED and claimable (§2, §4)."""
    kit.enqueue("A", delay=10)
    kit.advance(9.999999)
    assert (kit.state("A"), kit.claim()) == (TaskState.SCHEDULED, [])
    kit.advance(0.000001)
    assert (kit.state("A"), kit.claim()) == (TaskState.QUEUED, ["A"])


def claim_takes_a_time_in_the_past_for_now(kit: Kit) -> None:
    """A start time in the past means now (settings.md)."""
    kit.enqueue("A", run_after=Moment(kit.now - 3600 * SECOND, relative=False))
    info = kit.info("A")
    assert (info.state, info.available_at) == (TaskState.QUEUED, kit.now)
    assert kit.claim() == ["A"]


def claim_passes_over_what_is_not_due(kit: Kit) -> None:
    """A high-priority task that is not due does not block other tasks (§4, third row of the table)."""
    kit.enqueue("urgent", priority=9, delay=3600)
    kit.enqueue("ready")
    assert kit.claim(9) == ["ready"]


def claim_puts_a_due_task_where_its_seq_says(kit: Kit) -> None:
    """In a strict queue, a task that becomes due takes its position by enqueue order (§4)."""
    kit.enqueue("A", delay=5)
    kit.enqueue("B")
    kit.enqueue("C", delay=3)
    kit.advance(5)
    assert kit.claim_one_by_one(9) == ["A", "B", "C"]


def claim_does_not_depend_on_when_a_promoter_ran(kit: Kit) -> None:
    """Claim order is the same whether the queue is polled every second or only at the end (§4)."""
    for queue in ("tended", "left"):
        kit.enqueue(f"{queue} A", queue=queue, delay=5)
        kit.enqueue(f"{queue} B", queue=queue, delay=2, priority=1)
        kit.enqueue(f"{queue} C", queue=queue)
        kit.store.pause_queue(queue, True)
    for _ in range(6):
        kit.advance(1)
        assert kit.claim(1, "tended") == []
    for queue in ("tended", "left"):
        kit.store.pause_queue(queue, False)
        assert kit.claim(9, queue) == [f"{queue} B", f"{queue} A", f"{queue} C"]


def claim_promotes_without_maintenance(kit: Kit) -> None:
    """Every claim first promotes the due tasks of its queues, so no separate promoter is needed (§11)."""
    kit.enqueue("A", "B", delay=1)
    kit.advance(1)
    assert kit.claim(1) == ["A"]
    assert kit.claim(1) == ["B"]


def maintain_promotes_what_is_due(kit: Kit) -> None:
    """Maintenance promotes due tasks and reports the count (base.py)."""
    kit.enqueue("A", "B", delay=1)
    assert kit.maintain().promoted == 0
    kit.advance(1)
    assert kit.maintain().promoted == 2
    assert kit.claim(9) == ["A", "B"]


def claim_loses_nothing_when_many_fall_due_at_once(kit: Kit) -> None:
    """If more tasks become due than one promotion handles, each is still claimed exactly once (§10.1, §11)."""
    task_names = names("T", 700)
    kit.enqueue(*task_names, delay=1)
    kit.advance(1)
    kit.maintain()
    assert kit.claim(700) == task_names


def claim_keeps_delayed_tasks_of_every_queue(kit: Kit) -> None:
    """Claiming from one queue neither promotes nor loses another queue's delayed tasks (§4)."""
    kit.enqueue("A", queue="one", delay=1)
    kit.enqueue("B", queue="two", delay=1)
    kit.advance(2)
    assert kit.claim(9, "one") == ["A"]
    assert kit.claim(9, "two") == ["B"]


def claim_tells_when_the_next_task_falls_due(kit: Kit) -> None:
    """An empty claim reports when the next task is due (base.py, Reserved)."""
    assert kit.request_claim().next_due is None
    kit.enqueue("late", delay=20)
    kit.enqueue("soon", delay=10)
    assert kit.request_claim().next_due == kit.now + 10 * SECOND


def claim_tells_when_a_blocked_partition_goes_on(kit: Kit) -> None:
    """An empty claim reports when a partition that is blocked by a retry continues (base.py, Reserved)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.retry("A", delay=7)
    assert kit.request_claim().next_due == kit.now + 7 * SECOND


def claim_tells_when_a_lease_ends(kit: Kit) -> None:
    """An empty claim reports when the next lease expires (base.py, Reserved)."""
    kit.enqueue("A")
    kit.claim(1, lease=12)
    assert kit.request_claim().next_due == kit.now + 12 * SECOND
