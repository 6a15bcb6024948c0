"""Fair scheduling between the partitions of a queue (§6, §11)."""

from collections import Counter

from taskmq._model.queue import Limit
from tests.stores.scenarios.kit import LEASE, Kit, names, needs, occupy


def _fill(kit: Kit, count: int, *codes: str | None, weight: int | None = None, priority: int = 0) -> None:
    for code in codes:
        kit.enqueue(*names(f"{code or 'plain'} ", count), partition=code, weight=weight, priority=priority)


def _partitions_of(claimed: list[str]) -> list[str]:
    return [name.split()[0] for name in claimed]


def claim_takes_turns_between_partitions(kit: Kit) -> None:
    """Partitions whose heads have equal priority take turns, regardless of enqueue order and backlog size (§6)."""
    _fill(kit, 50, "x")
    _fill(kit, 5, "y")
    assert Counter(_partitions_of(kit.claim_one_by_one(10))) == {"x": 5, "y": 5}


def claim_takes_turns_by_partition_weight(kit: Kit) -> None:
    """A turn costs 1/weight: weights 3:1 give 30 ± 2 and 10 ± 2 of 40 (§6)."""
    _fill(kit, 50, "x", weight=3)
    _fill(kit, 50, "y")
    counts = Counter(_partitions_of(kit.claim_one_by_one(40)))
    assert abs(counts["x"] - 30) <= 2
    assert abs(counts["y"] - 10) <= 2


def claim_keeps_a_partition_weight_that_is_not_given_again(kit: Kit) -> None:
    """Enqueueing a task without a weight leaves the partition's weight unchanged (§11)."""
    _fill(kit, 1, "x", weight=3)
    kit.enqueue(*names("x more ", 50), partition="x")
    _fill(kit, 50, "y")
    info = kit.partition("x")
    assert info is not None
    assert info.weight == 3
    assert abs(Counter(_partitions_of(kit.claim_one_by_one(40)))["x"] - 30) <= 2


def claim_takes_over_a_partition_weight_with_its_tasks(kit: Kit) -> None:
    """A task carries its partition's weight, and a delayed task does not undo that of a later one (§11)."""
    _fill(kit, 1, "x", weight=2)
    kit.enqueue("later", partition="x", weight=5, delay=10)
    assert [info.weight for info in kit.store.partitions("q")] == [2]
    kit.enqueue("now", partition="x", weight=3)
    assert [info.weight for info in kit.store.partitions("q")] == [3]
    kit.advance(10)
    kit.enqueue("first", partition="y", weight=4, delay=1)
    kit.advance(1)
    kit.maintain()
    assert [info.weight for info in kit.store.partitions("q")] == [3, 4]


def claim_decides_by_priority_before_turns(kit: Kit) -> None:
    """Priority takes precedence over turns between partitions (§6)."""
    _fill(kit, 2, "x")
    _fill(kit, 3, "y", priority=5)
    _fill(kit, 1, None, priority=7)
    assert _partitions_of(kit.claim_one_by_one(6)) == ["plain", "y", "y", "y", "x", "x"]


def claim_counts_unpartitioned_tasks_as_one_flow(kit: Kit) -> None:
    """A queue's unpartitioned tasks are scheduled together as one partition of weight 1 (§6)."""
    _fill(kit, 50, None)
    _fill(kit, 10, "x")
    _fill(kit, 10, "y", weight=2)
    counts = Counter(_partitions_of(kit.claim_one_by_one(20)))
    assert abs(counts["plain"] - 5) <= 1
    assert abs(counts["x"] - 5) <= 1
    assert abs(counts["y"] - 10) <= 1


def claim_lets_a_new_partition_join_now(kit: Kit) -> None:
    """A new partition starts at the queue's virtual time, so it neither starves nor bursts (§6)."""
    _fill(kit, 80, "x", "y")
    kit.claim_one_by_one(60)
    _fill(kit, 20, "z")
    counts = Counter(_partitions_of(kit.claim_one_by_one(15)))
    assert all(abs(counts[code] - 5) <= 1 for code in "xyz")


def claim_lets_a_partition_rejoin_now(kit: Kit) -> None:
    """A partition that was empty for a while does not catch up on the turns it missed (§6)."""
    _fill(kit, 60, "x")
    _fill(kit, 2, "y")
    kit.claim_one_by_one(50)
    kit.enqueue(*names("y again ", 20), partition="y")
    counts = Counter(_partitions_of(kit.claim_one_by_one(10)))
    assert abs(counts["y"] - 5) <= 1


def claim_gives_no_burst_to_who_waited_at_a_lower_priority(kit: Kit) -> None:
    """A partition that waited at a lower priority gets its fair share afterwards, without catching up (§11)."""
    _fill(kit, 40, "x", priority=5)
    _fill(kit, 40, "y")
    kit.claim_one_by_one(40)
    _fill(kit, 40, "z")
    assert abs(Counter(_partitions_of(kit.claim_one_by_one(20)))["y"] - 10) <= 1


def claim_serves_late_names_under_new_partitions(kit: Kit) -> None:
    """Ties go to the partition that joined first, so a stream of new partitions cannot starve others (§11)."""
    _fill(kit, 1, "zz")
    for number in range(10):
        _fill(kit, 1, f"aa{number}")
    assert _partitions_of(kit.claim_one_by_one(3))[0] == "zz"


def claim_breaks_equal_tags_by_the_bytes_of_codes(kit: Kit) -> None:
    """With equal tags, unpartitioned tasks go first, then partitions in byte order of their codes (§11)."""
    if kit.store.facts.fairness:  # tags are equal after a change of the queue's order
        _fill(kit, 1, "b", None, "B")
        kit.configure(order="aging")
        kit.configure(order="strict")
        assert kit.claim_one_by_one(3) == ["plain 1", "B 1", "b 1"]
        return
    for code in ("b", None, "B"):
        kit.enqueue(*names(f"{code} ", 4), partition=code, handler=str(code))
    assert kit.claim_one_by_one(2, handlers=[("B", "")]) == ["B 1", "B 2"]
    assert sorted(kit.claim_one_by_one(2, handlers=[("b", ""), ("None", "")])) == ["None 1", "b 1"]
    assert kit.claim_one_by_one(3) == ["None 2", "B 3", "b 2"]


def claim_competes_by_age_in_an_aging_queue(kit: Kit) -> None:
    """In an aging queue, partition heads are ordered by the aging key and do not take turns (§6)."""
    kit.configure(order="aging")
    for name, code in (("A", "x"), ("B", "x"), ("C", "x"), ("D", "y"), ("E", None)):
        kit.enqueue(name, partition=code)
        kit.advance(1)
    assert kit.claim_one_by_one(5) == ["A", "B", "C", "D", "E"]


def _run_endless_load(kit: Kit, starts: int, priorities: dict[str | None, int]) -> list[str]:
    """Run tasks one at a time, and replace each task of these partitions after it has finished."""
    partitions = []
    for number in range(starts):
        (name,) = kit.claim()
        kit.ack(name)
        partitions += _partitions_of([name])
        code = None if partitions[-1] == "plain" else partitions[-1]
        if code in priorities:
            kit.enqueue(f"{partitions[-1]} next {number}", partition=code, priority=priorities[code])
    return partitions


@needs("fairness")
def partition_that_empties_between_tasks_gets_one_turn_per_round(kit: Kit) -> None:
    """Flows that are empty for an instant after each task, like workflows, do not starve a backlog (§10)."""
    _fill(kit, 20, "backlog")
    _fill(kit, 1, "a", "!b", None)
    partitions = _run_endless_load(kit, 24, dict.fromkeys(("a", "!b", None), 0))
    assert partitions == ["backlog", "a", "!b", "plain"] * 6


@needs("fairness")
def new_partition_never_goes_before_a_waiting_one(kit: Kit) -> None:
    """A steady supply of new partitions takes turns with a backlog, in order of arrival (§10)."""
    _fill(kit, 9, "backlog")
    assert kit.claim() == ["backlog 1"]
    for number in range(2, 8):
        _fill(kit, 1, f"a{number}")
        assert kit.claim_one_by_one(2) == [f"backlog {number}", f"a{number} 1"]


@needs("fairness")
def urgent_tasks_leave_the_weights_of_lower_priorities_intact(kit: Kit) -> None:
    """Weights 4:1 hold although an urgent task starts between any two others (§10)."""
    _fill(kit, 30, "x", weight=4)
    _fill(kit, 30, "y")
    claimed = []
    for number in range(20):
        kit.enqueue(f"urgent {number}", partition="urgent", priority=9)
        claimed += kit.claim_one_by_one(2)
    assert Counter(_partitions_of(claimed)) == {"urgent": 20, "x": 16, "y": 4}


@needs("fairness")
def partition_that_changes_priority_joins_at_the_end(kit: Kit) -> None:
    """A partition whose head changes its priority neither passes nor falls behind those that wait there (§10)."""
    _fill(kit, 20, "busy", priority=5)
    _fill(kit, 2, "x", "y")
    kit.claim(15)
    kit.enqueue("y urgent", partition="y", priority=5)
    assert _partitions_of(kit.claim_one_by_one(9)) == ["busy", "y", *["busy"] * 4, "x", "y", "x"]


@needs("fairness")
def started_task_keeps_its_ordered_partition(kit: Kit) -> None:
    """No task starts between two attempts of a task, whether it was retried, deferred, lost or handed back (§10)."""
    kit.enqueue("earlier", partition="!x", delay=5)
    kit.enqueue("A", "B", partition="!x", max_attempts=9)
    assert kit.claim() == ["A"]
    kit.enqueue("urgent", partition="!x", priority=9)
    kit.defer("A", 10)
    kit.advance(10)
    assert kit.claim(9) == ["A"]
    kit.retry("A")
    kit.enqueue("more urgent", partition="!x", priority=9)
    assert kit.cancel("more urgent") != [None]
    assert kit.claim(9) == ["A"]
    kit.hand_back("A")
    assert kit.claim(9) == ["A"]
    kit.advance(LEASE + 1)
    assert kit.work_off(n=9) == ["A", "urgent", "earlier", "B"]


@needs("fairness")
def lost_task_keeps_its_ordered_partition(kit: Kit) -> None:
    """A task whose worker has died runs again before a more urgent task of its partition, in either order (§10)."""
    for order in ("strict", "aging"):
        kit.configure(order, order=order)
        kit.enqueue(f"{order} A", queue=order, partition="!x")
        assert kit.claim(1, order) == [f"{order} A"]
        kit.enqueue(f"{order} urgent", queue=order, partition="!x", priority=9)
        kit.advance(LEASE + 1)
        assert kit.work_off(order) == [f"{order} A", f"{order} urgent"]


@needs("fairness")
def started_task_keeps_its_ordered_partition_while_it_is_parked(kit: Kit) -> None:
    """A more urgent task does not pass a retried task that waits for its limit (§10)."""
    kit.enqueue("A", partition="!x", limit=Limit("k", 1))
    assert kit.claim() == ["A"]
    kit.retry("A", delay=10)
    kit.enqueue("urgent", partition="!x", priority=9)
    occupy(kit, Limit("k", 1))
    kit.advance(10)
    assert kit.claim(9) == []
    kit.enqueue("later", partition="!x", priority=9)
    assert kit.claim(9) == []
    kit.ack("running")
    assert kit.work_off() == ["A", "urgent", "later"]


@needs("fairness")
def cancelled_started_task_frees_its_ordered_partition(kit: Kit) -> None:
    """When the task that keeps a partition is cancelled or skipped, the most urgent task is next (§10)."""
    kit.enqueue("A", "B", "C", partition="!x")
    assert kit.claim() == ["A"]
    kit.retry("A")
    kit.enqueue("urgent", partition="!x", priority=9)
    kit.cancel("A")
    assert kit.claim() == ["urgent"]
    kit.ack("urgent")
    assert kit.claim() == ["B"]
    kit.retry("B")
    kit.enqueue("urgent again", partition="!x", priority=9)
    assert kit.store.skip_head("q", "!x")
    assert kit.work_off() == ["urgent again", "C"]
