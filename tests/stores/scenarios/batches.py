"""Runs that are claimed for batch handlers (§6)."""

from typing import Any

from taskmq._model.queue import Limit
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, names, needs


def _claim(kit: Kit, n: int, *queues: str, size: int = 3, **options: Any) -> list[str]:
    return kit.claim(n, *queues, runs=False, batches=[("handler", size)], **options)


@needs("fairness")
def batch_brings_consecutive_tasks_beyond_the_limit(kit: Kit) -> None:
    """Each ordered head of a batch handler brings followers up to the batch size, although others wait (§6)."""
    for code in "xyz":
        kit.enqueue(*names(code, 4), partition=f"!{code}")
    assert _claim(kit, 2) == ["x1", "y1", "x2", "x3", "y2", "y3"]
    assert _claim(kit, 2) == ["z1", "z2", "z3"]


@needs("fairness")
def batch_blocks_its_partition_until_its_end(kit: Kit) -> None:
    """Nothing behind a batch is claimed until all its tasks are settled (§6)."""
    kit.enqueue(*names("T", 4), partition="!x")
    _claim(kit, 1)
    kit.ack("T1", "T2")
    assert _claim(kit, 1) == []
    kit.ack("T3")
    assert _claim(kit, 1) == ["T4"]


@needs("fairness")
def batch_ends_before_another_handler(kit: Kit) -> None:
    """A batch has only consecutive tasks of its handler, and other handlers get no followers (§6)."""
    kit.enqueue("A1", "A2", partition="!x")
    kit.enqueue("B1", "B2", partition="!x", handler="hand")
    kit.enqueue("A3", partition="!x")
    for expected in (["A1", "A2"], ["B1"], ["B2"], ["A3"]):
        assert _claim(kit, 1, size=10) == expected
        kit.ack(*expected)


@needs("fairness")
def batch_adds_nothing_outside_ordered_partitions(kit: Kit) -> None:
    """Unpartitioned tasks and those of parallel partitions count toward the claim's limit (§6)."""
    kit.enqueue("A1", "A2")
    kit.enqueue("P1", "P2", partition="p")
    assert sorted(_claim(kit, 2)) == ["A1", "P1"]


@needs("fairness")
def batch_follows_the_claim_rule_between_queues(kit: Kit) -> None:
    """A batch is claimed when its head has the turn (§5, §6)."""
    kit.enqueue(*names("T", 4), partition="!x")
    kit.enqueue("urgent", queue="r", priority=1)
    assert _claim(kit, 1, "q", "r") == ["urgent"]
    assert _claim(kit, 1, "q", "r") == ["T1", "T2", "T3"]


@needs("fairness")
def batch_respects_limits(kit: Kit) -> None:
    """Every task of a batch counts toward ``max_running`` and toward its own limit (§6, §8)."""
    kit.configure(max_running=2)
    kit.enqueue(*names("T", 5), partition="!x")
    assert _claim(kit, 1, size=5) == ["T1", "T2"]
    kit.enqueue(*names("L", 5), queue="r", partition="!x", limit=Limit("three", 3))
    assert _claim(kit, 1, "r", size=5) == ["L1", "L2", "L3"]


@needs("fairness")
def batch_of_a_dead_worker_counts_as_started(kit: Kit) -> None:
    """An expired lease consumes an attempt of every task of a batch, except a last attempt (§2, §6)."""
    kit.enqueue("T1", "T2", partition="!x")
    kit.enqueue("last", partition="!x", max_attempts=1)
    kit.enqueue("behind", partition="!x")
    _claim(kit, 1)
    kit.clock.advance(LEASE + 1)
    assert _claim(kit, 1, size=4) == ["T1", "T2", "last", "behind"]
    assert [kit.delivery(name).attempt for name in ("T1", "T2", "last", "behind")] == [2, 2, 1, 1]


@needs("fairness")
def batch_returns_the_tasks_after_a_failure(kit: Kit) -> None:
    """The tasks before a retried one succeed, and those after it go back in order at no cost (§6)."""
    kit.enqueue(*names("T", 3), partition="!x")
    _claim(kit, 1)
    kit.ack("T1")
    kit.retry("T2")
    assert _claim(kit, 1) == ["T2", "T3"]
    assert (kit.state("T1"), kit.delivery("T2").attempt, kit.delivery("T3").attempt) == (TaskState.SUCCEEDED, 2, 1)


@needs("fairness")
def batch_followers_are_bounded_in_one_claim(kit: Kit) -> None:
    """One claim adds at most 1,000 followers (§6)."""
    for code in "xy":
        kit.enqueue(*names(code, 600), partition=f"!{code}")
    assert _claim(kit, 2, size=600) == ["x1", "y1", *names("x", 600)[1:], *names("y", 402)[1:]]
