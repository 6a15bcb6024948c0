"""Parallel and ordered partitions, and the effect of retries, deferrals and dead letters on them (§6).

Fairness between partitions is covered in turns.py.
"""

from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, names


def _fill(kit: Kit, count: int, *codes: str) -> None:
    for code in codes:
        kit.enqueue(*names(f"{code} ", count), partition=code)


def claim_keeps_priority_then_enqueue_order_in_a_partition(kit: Kit) -> None:
    """A partition follows the queue's order: priority first, then enqueue order (§6)."""
    for code in ("x", "!x"):
        for name, priority in (("A", 0), ("B", 5), ("C", 0), ("D", 5)):
            kit.enqueue(f"{code} {name}", queue=code.strip("!") + str(len(code)), partition=code, priority=priority)
    assert kit.work_off("x1") == ["x B", "x D", "x A", "x C"]
    assert kit.work_off("x2") == ["!x B", "!x D", "!x A", "!x C"]


def claim_takes_any_number_of_a_parallel_partition(kit: Kit) -> None:
    """Any number of a parallel partition's tasks run concurrently (§6)."""
    _fill(kit, 20, "x")
    assert kit.claim(20) == names("x ", 20)


def claim_takes_one_of_an_ordered_partition(kit: Kit) -> None:
    """No task of an ordered partition starts while an earlier one is unsettled (§6)."""
    _fill(kit, 3, "!x")
    for number in (1, 2, 3):
        assert kit.claim() == [f"!x {number}"]
        assert kit.claim() == []
        kit.start(f"!x {number}")
        assert kit.claim() == []
        kit.ack(f"!x {number}")


def claim_takes_several_ordered_partitions_at_once(kit: Kit) -> None:
    """Ordered partitions do not wait for one another (§6)."""
    _fill(kit, 2, "!x", "!y", "!z")
    assert sorted(kit.claim_one_by_one(9)) == ["!x 1", "!y 1", "!z 1"]


def claim_keeps_ordered_and_parallel_of_one_name_apart(kit: Kit) -> None:
    """``!x`` and ``x`` are two partitions (§6)."""
    _fill(kit, 2, "!x", "x")
    assert sorted(kit.claim_one_by_one(9)) == ["!x 1", "x 1", "x 2"]


def claim_keeps_partitions_of_two_queues_apart(kit: Kit) -> None:
    """A partition belongs to one queue; the same code in another queue is a separate partition (§1)."""
    kit.enqueue("A", queue="one", partition="!x")
    kit.enqueue("B", queue="two", partition="!x")
    assert kit.claim_one_by_one(2, "one", "two") == ["A", "B"]


def claim_compares_codes_as_bytes(kit: Kit) -> None:
    """Codes are compared as bytes, so case, spaces and Unicode normalization are significant (§8, names)."""
    codes = [
        "!x",
        "!X",
        "!x ",
        "! x",
        "!\u00e9",
        "!e\u0301",
        "!%",
        "!_",
        "!x:y",
        "!{x}",
        "!" + "ż" * 127,
        "!" + "z" * 254,
    ]
    for number, code in enumerate(codes):
        kit.enqueue(f"T{number}", partition=code)
    assert sorted(kit.claim_one_by_one(99)) == sorted(f"T{number}" for number in range(len(codes)))
    assert [info.code for info in kit.store.partitions("q")] == sorted(codes, key=str.encode)


# ── retry, defer, dead ──


def retry_blocks_an_ordered_partition_in_place(kit: Kit) -> None:
    """If A fails twice, the execution order is A, A, A, B, C, and each retry waits for its delay (§6)."""
    kit.enqueue("A", "B", "C", partition="!x")
    for _ in range(2):
        assert kit.claim() == ["A"]
        kit.retry("A", delay=10)
        kit.advance(9)
        assert kit.claim() == []
        kit.advance(1)
    assert kit.work_off() == ["A", "B", "C"]


def retry_without_delay_keeps_an_ordered_partition_in_order(kit: Kit) -> None:
    """A task retried without a delay is the next to run in its ordered partition (§6)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.retry("A")
    assert kit.work_off() == ["A", "B"]


def retry_of_an_ordered_partition_lets_the_others_go_on(kit: Kit) -> None:
    """While a partition is blocked, workers serve the others (§6)."""
    _fill(kit, 2, "!x", "!y", "z")
    assert kit.claim() == ["!x 1"]
    kit.retry("!x 1", delay=10)
    assert sorted(kit.work_off()) == ["!y 1", "!y 2", "z 1", "z 2"]


def retry_of_an_ordered_partition_yields_to_more_urgent_tasks(kit: Kit) -> None:
    """A task enqueued during a retry delay waits for the retried task, and then precedes less urgent ones (§6)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.retry("A", delay=10)
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.claim() == []
    kit.advance(10)
    assert kit.work_off() == (["A", "urgent", "B"] if kit.store.facts.fairness else ["urgent", "A", "B"])


def enqueue_overtakes_a_ready_head_by_priority(kit: Kit) -> None:
    """A higher-priority task overtakes a ready head that has not been claimed (§6)."""
    kit.enqueue("A", "B", partition="!x")
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.work_off() == ["urgent", "A", "B"]


def enqueue_does_not_overtake_a_claimed_head(kit: Kit) -> None:
    """Even a higher-priority task waits while an earlier task of its ordered partition is unsettled (§6)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.enqueue("urgent", partition="!x", priority=9)
    assert kit.claim() == []
    kit.ack("A")
    assert kit.claim() == ["urgent"]


def defer_blocks_an_ordered_partition_in_place(kit: Kit) -> None:
    """A deferred task blocks its ordered partition like a retry, and consumes no attempt (§6, §2)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.defer("A", delay=10)
    kit.advance(9)
    assert kit.claim() == []
    kit.advance(1)
    assert kit.claim() == ["A"]
    assert kit.delivery("A").attempt == 1


def enqueue_of_a_delayed_task_blocks_no_partition(kit: Kit) -> None:
    """A delayed task that has never been due does not block its partition (§4)."""
    kit.enqueue("A", partition="!x", delay=10)
    kit.enqueue("B", "C", partition="!x")
    assert kit.claim() == ["B"]
    kit.ack("B")
    kit.advance(10)
    assert kit.work_off() == ["A", "C"]


def enqueue_of_a_delayed_task_makes_no_partition(kit: Kit) -> None:
    """A delayed task does not create its partition until it is first due (§11)."""
    _fill(kit, 1, "x")
    kit.enqueue("later", partition="x", delay=10)
    kit.enqueue("elsewhere", partition="!y", delay=10)
    kit.work_off()
    assert kit.store.partitions("q") == []
    kit.advance(10)
    assert sorted(kit.claim(2)) == ["elsewhere", "later"]


def retry_can_block_a_parallel_partition(kit: Kit) -> None:
    """``RetryLater(delay, partition=True)`` blocks a whole parallel partition for the delay (§6)."""
    _fill(kit, 3, "x")
    _fill(kit, 1, "y")
    kit.claim()
    kit.retry("x 1", delay=10, partition=True)
    assert kit.work_off() == ["y 1"]
    kit.advance(10)
    assert kit.work_off() == ["x 1", "x 2", "x 3"]


def defer_can_block_a_parallel_partition(kit: Kit) -> None:
    """``Defer(delay, partition=True)`` blocks a whole parallel partition and consumes no attempt (§6)."""
    _fill(kit, 2, "x")
    kit.claim()
    kit.defer("x 1", delay=10, partition=True)
    assert kit.claim() == []
    kit.advance(10)
    assert kit.claim(2) == ["x 1", "x 2"]
    assert kit.delivery("x 1").attempt == 1


def retry_alone_blocks_no_parallel_partition(kit: Kit) -> None:
    """A retry in a parallel partition delays its own task only (§6)."""
    _fill(kit, 3, "x")
    kit.claim()
    kit.retry("x 1", delay=10)
    assert kit.work_off() == ["x 2", "x 3"]


def die_lets_an_ordered_partition_continue(kit: Kit) -> None:
    """With on_dead="continue", an ordered partition continues with its next task after one is dead-lettered (§6)."""
    kit.configure(on_dead="continue")
    _fill(kit, 2, "!x")
    kit.claim()
    kit.die("!x 1")
    assert (kit.state("!x 1"), kit.claim()) == (TaskState.FAILED, ["!x 2"])


def lost_head_of_an_ordered_partition_comes_first_again(kit: Kit) -> None:
    """When a worker dies, its ordered partition resumes with the same task (§6, §2)."""
    _fill(kit, 2, "!x")
    kit.claim()
    kit.lose_leases()
    assert kit.work_off() == ["!x 1", "!x 2"]


def ack_of_the_last_task_leaves_no_partition(kit: Kit) -> None:
    """The store keeps no record of an empty partition (§6)."""
    _fill(kit, 1, "!x", "y")
    assert len(kit.store.partitions("q")) == 2
    kit.work_off()
    assert kit.store.partitions("q") == []
    assert kit.stats().partitions == 0
