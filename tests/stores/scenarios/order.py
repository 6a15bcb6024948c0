"""Order inside a queue: strict and aging (§3, §4)."""

from taskmq._stores.base import Claim
from tests.stores.scenarios.kit import Kit, names


def claim_takes_the_larger_priority_first(kit: Kit) -> None:
    """In a strict queue, the higher priority is claimed first, regardless of enqueue order (§4)."""
    for priority in (3, 0, 9, 5, 1, 8, 2, 7, 4, 6):
        kit.enqueue(f"p{priority}", priority=priority)
    assert kit.claim_one_by_one(10) == [f"p{priority}" for priority in range(9, -1, -1)]


def claim_is_first_in_first_out_within_a_priority(kit: Kit) -> None:
    """Tasks of equal priority are claimed in enqueue order, whether enqueued singly or in batches (§4)."""
    kit.enqueue("A", "B")
    kit.enqueue("urgent A", priority=5)
    kit.enqueue("C")
    kit.enqueue("urgent B", priority=5)
    assert kit.claim_one_by_one(9) == ["urgent A", "urgent B", "A", "B", "C"]


def claim_defaults_to_strict(kit: Kit) -> None:
    """An unconfigured queue is strict: priority 9 precedes a task that has waited for an hour (§4)."""
    kit.enqueue("old")
    kit.advance(3600)
    kit.enqueue("urgent", priority=9)
    assert kit.claim(2) == ["urgent", "old"]
    assert not kit.delivery("urgent").aging


def claim_of_nothing_brings_nothing(kit: Kit) -> None:
    """A claim for zero tasks, or from no queues, returns nothing and changes nothing (§5)."""
    kit.enqueue("A", "B")
    kit.enqueue("C", queue="other")
    for queues in (["q"], ["q", "other"]):
        for _ in range(2):
            assert kit.store.claim(Claim(queues=queues, limit=0, worker="w")).deliveries == []
            assert kit.store.claim(Claim(queues=[], limit=9, worker="w")).deliveries == []
    assert kit.claim(9, "q", "other") == ["C", "A", "B"]


def claim_gives_a_batch_as_it_gives_singles(kit: Kit) -> None:
    """A batch of n returns the same tasks in the same order as n single claims (§5)."""
    for queue in ("batch", "single"):
        for number, (priority, code) in enumerate(
            [(0, None), (5, "x"), (0, "x"), (5, "y"), (0, "!z"), (9, "!v"), (5, None), (0, "y"), (5, "x"), (0, None)]
        ):
            kit.enqueue(f"{queue} {number}", queue=queue, priority=priority, partition=code)
    batch = [name.split()[1] for name in kit.claim(10, "batch")]
    singles = [name.split()[1] for name in kit.claim_one_by_one(10, "single")]
    assert batch == singles
    assert len(batch) == 10


def retry_keeps_priority_and_place(kit: Kit) -> None:
    """A retried task keeps its priority, and its seq determines its position in a strict queue (§2, §3, §4)."""
    kit.enqueue("A", "B", priority=3)
    kit.enqueue("C", priority=3)
    assert kit.claim() == ["A"]
    kit.retry("A", delay=5)
    kit.advance(5)
    assert kit.info("A").priority == 3
    assert kit.claim_one_by_one(3) == ["A", "B", "C"]


def defer_keeps_the_place(kit: Kit) -> None:
    """Once a deferred task is due, its seq determines its position (§4)."""
    kit.enqueue("A", "B")
    kit.claim()
    kit.defer("A", delay=5)
    kit.advance(5)
    assert kit.claim_one_by_one(2) == ["A", "B"]


def hand_back_keeps_the_order(kit: Kit) -> None:
    """Yielded tasks are requeued in order and are available immediately (§10.9)."""
    kit.enqueue("A", "B", "C", "D")
    kit.enqueue("urgent", priority=1)
    assert kit.claim(4) == ["urgent", "A", "B", "C"]
    for name in ("C", "urgent", "A", "B"):
        kit.hand_back(name)
    assert kit.claim_one_by_one(5) == ["urgent", "A", "B", "C", "D"]


def lost_tasks_keep_their_place(kit: Kit) -> None:
    """A task whose lease expired is claimed again before tasks that were enqueued after it (§4)."""
    kit.enqueue("A", "B")
    kit.claim()
    kit.enqueue("C")
    kit.lose_leases()
    assert kit.claim_one_by_one(3) == ["A", "B", "C"]


# ── aging ──


def aging_prefers_the_urgent_before_a_step_has_passed(kit: Kit) -> None:
    """Aging 30 s: priority 9 due now goes before priority 0 due 5 s ago (§4, first row)."""
    kit.configure(order="aging")
    kit.enqueue("A")
    kit.advance(5)
    kit.enqueue("B", priority=9)
    assert kit.claim_one_by_one(2) == ["B", "A"]


def aging_lets_the_old_go_before_the_urgent(kit: Kit) -> None:
    """Aging 30 s: priority 0 due 271 s ago goes before priority 9 due now (§4, second row)."""
    kit.configure(order="aging")
    kit.enqueue("A")
    kit.advance(271)
    kit.enqueue("B", priority=9)
    assert kit.claim_one_by_one(2) == ["A", "B"]


def aging_passes_over_what_is_not_due(kit: Kit) -> None:
    """Aging: priority 9 due in an hour is not eligible (§4, third row)."""
    kit.configure(order="aging")
    kit.enqueue("B", priority=9, delay=3600)
    kit.enqueue("A")
    assert kit.claim(2) == ["A"]


def aging_takes_the_earlier_available_of_one_priority(kit: Kit) -> None:
    """Aging, same priority: the earlier available_at goes first, regardless of enqueue order (§4, fourth row)."""
    kit.configure(order="aging")
    kit.enqueue("late", delay=10)
    kit.advance(1)
    kit.enqueue("early", delay=5)
    kit.advance(10)
    assert kit.claim_one_by_one(2) == ["early", "late"]


def aging_takes_the_earlier_accepted_of_equal_times(kit: Kit) -> None:
    """Aging, same priority and available_at: the task enqueued first goes first (§4, fourth row)."""
    kit.configure(order="aging")
    kit.enqueue("A", delay=10)
    kit.advance(5)
    kit.enqueue("B", delay=5)
    kit.advance(5)
    kit.enqueue("C")
    assert kit.claim_one_by_one(3) == ["A", "B", "C"]


def aging_takes_the_earlier_available_at_equal_dispatch(kit: Kit) -> None:
    """Aging, same dispatch_at: the task with the earlier available_at (the lower priority) goes first (§4)."""
    kit.configure(order="aging")
    kit.enqueue("old 0")
    kit.advance(30)
    kit.enqueue("1")
    kit.advance(60)
    kit.enqueue("new 3", priority=3)
    kit.enqueue("new 2", priority=2, delay=0)
    assert kit.claim_one_by_one(4) == ["old 0", "new 3", "1", "new 2"]


def aging_knows_no_bound_but_the_steps(kit: Kit) -> None:
    """A stream of higher-priority tasks can overtake a task only during its first 270 s of waiting (§4)."""
    kit.configure(order="aging")
    kit.enqueue("patient")
    done: list[str] = []
    for number in range(40):
        kit.enqueue(f"urgent {number}", priority=9)
        done += kit.claim()
        kit.ack(done[-1])
        kit.advance(10)
    assert done.index("patient") * 10 == 270


def aging_step_is_a_setting(kit: Kit) -> None:
    """Each priority level is worth one step of the queue's configured length (§4)."""
    kit.configure(order="aging", aging_step=2)
    kit.enqueue("A")
    kit.advance(17)
    kit.enqueue("B", priority=9)
    kit.advance(2)
    kit.enqueue("C", priority=9)
    assert kit.claim_one_by_one(3) == ["B", "A", "C"]


def aging_shows_the_dispatch_time(kit: Kit) -> None:
    """``dispatch_at`` is ``available_at - priority * step`` (§4)."""
    kit.configure(order="aging")
    kit.enqueue("A", priority=2, delay=10)
    info = kit.info("A")
    assert info.dispatch_at == info.available_at - 60_000_000


def aging_says_so_on_the_delivery(kit: Kit) -> None:
    """A delivery from an aging queue is flagged so that the worker preserves claim order (§4)."""
    kit.configure(order="aging")
    kit.enqueue("A", priority=2)
    kit.claim()
    assert kit.delivery("A").aging


def aging_retry_stands_by_its_new_time(kit: Kit) -> None:
    """An aging retry recomputes dispatch_at from its new available_at (§4)."""
    kit.configure(order="aging")
    kit.enqueue("A")
    kit.advance(1)
    kit.enqueue("B")
    kit.advance(1)
    kit.claim()
    kit.retry("A")
    kit.enqueue("C", delay=1)
    kit.advance(1)
    assert kit.claim_one_by_one(3) == ["B", "A", "C"]


def aging_retry_that_blocks_its_partition_stands_by_its_new_time(kit: Kit) -> None:
    """A retry that blocks a parallel partition recomputes dispatch_at; only ordered partitions are exempt (§4)."""
    kit.configure(order="aging")
    kit.enqueue("A", partition="x")
    kit.claim()
    kit.advance(1)
    kit.enqueue("B", partition="x")
    kit.retry("A", delay=10, partition=True)
    kit.advance(10)
    assert kit.claim_one_by_one(2) == ["B", "A"]


def aging_retry_in_an_ordered_partition_keeps_its_key(kit: Kit) -> None:
    """In an ordered partition of an aging queue the retried task keeps its key (§4)."""
    kit.configure(order="aging")
    kit.enqueue("A", partition="!x")
    kit.advance(1)
    kit.enqueue("B", partition="!y")
    kit.enqueue("A2", partition="!x")
    kit.advance(1)
    kit.claim()
    kit.retry("A")
    assert kit.claim_one_by_one(2) == ["A", "B"]


def aging_hand_back_keeps_the_place(kit: Kit) -> None:
    """Yielded tasks are requeued in order in an aging queue (§10.9)."""
    kit.configure(order="aging")
    task_names = names("T", 4)
    for name in task_names:
        kit.enqueue(name)
        kit.advance(1)
    kit.claim(3)
    for name in ("T2", "T3", "T1"):
        kit.hand_back(name)
    assert kit.claim_one_by_one(4) == task_names


def aging_gives_a_batch_as_it_gives_singles(kit: Kit) -> None:
    """A batch from an aging queue with partitions matches n single claims (§5)."""
    kit.configure("batch", order="aging")
    kit.configure("single", order="aging")
    for number, (priority, code) in enumerate(
        [(0, "x"), (1, None), (9, "y"), (0, "!z"), (3, "x"), (0, "y"), (9, None)]
    ):
        for queue in ("batch", "single"):
            kit.enqueue(f"{queue} {number}", queue=queue, priority=priority, partition=code)
        kit.advance(40)
    batch = [name.split()[1] for name in kit.claim(7, "batch")]
    assert batch == [name.split()[1] for name in kit.claim_one_by_one(7, "single")]
    assert len(batch) == 7
