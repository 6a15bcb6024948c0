"""Tasks that wait for a slot of their limit key are parked, keep their position, and delay no other task (§8)."""

from taskmq._model.queue import Limit
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._utils.clock import SECOND
from taskmq.outcome import Ack, Retry
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, names, occupy

ONE_SLOT = Limit("k", 1)
TWO = Limit("k", 2)


# ── parked ──


def park_shows_on_the_task(kit: Kit) -> None:
    """A claim parks a task whose key is at its limit, and the task stays QUEUED (§8; state.py, TaskInfo)."""
    kit.enqueue("A", "B", limit=ONE_SLOT)
    assert not kit.info("B").parked
    assert kit.claim(9) == ["A"]
    info = kit.info("B")
    assert (info.parked, info.state, info.limit) == (True, TaskState.QUEUED, ONE_SLOT)
    kit.ack("A")
    assert kit.claim(9) == ["B"]
    assert not kit.info("B").parked


def park_consumes_no_attempt_and_no_epoch(kit: Kit) -> None:
    """Parking consumes no attempt and does not increment the epoch (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT, max_attempts=1)
    for _ in range(5):
        assert kit.claim(9) == []
    kit.ack("running")
    assert kit.claim(9) == ["A"]
    assert (kit.delivery("A").attempt, kit.delivery("A").epoch) == (1, 1)


def park_takes_no_turn_between_queues(kit: Kit) -> None:
    """A claim that only parks tasks does not change the queue's ``served`` count (§8)."""
    occupy(kit, ONE_SLOT, queue="a")
    occupy(kit, Limit("other", 1), "running too", queue="b")
    kit.enqueue("p", queue="a", partition="!x", limit=ONE_SLOT)
    kit.enqueue(*names("a", 3), queue="a")
    kit.enqueue(*names("b", 3), queue="b")
    assert kit.claim(1, "a", "b") == ["a1"]
    assert kit.stats("a").served == 2
    assert kit.claim_one_by_one(5, "a", "b") == ["b1", "a2", "b2", "a3", "b3"]


def park_takes_no_turn_between_partitions(kit: Kit) -> None:
    """Parking a partition's head uses no turn, so the partition keeps its position (§8, §6)."""
    occupy(kit, TWO)
    for code in ("p", "r"):
        kit.enqueue(f"{code}1", partition=code, limit=TWO)
    kit.enqueue("r2", "r3", "r4", partition="r")
    kit.enqueue("p2", "p3", "p4", partition="p")
    assert kit.claim_one_by_one(7) == ["p1", "r2", "p2", "r3", "p3", "r4", "p4"]


def park_stops_nobody_else_in_its_queue(kit: Kit) -> None:
    """A task whose key is full does not block the tasks behind it (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT, priority=9)
    kit.enqueue("B", limit=Limit("other", 1))
    kit.enqueue("C", "D")
    assert kit.claim(9) == ["B", "C", "D"]


def park_stops_no_other_queue(kit: Kit) -> None:
    """A queue whose tasks all have a full key does not block other queues, whatever its priority (§8)."""
    occupy(kit, ONE_SLOT, queue="a")
    kit.enqueue(*names("a", 5), queue="a", limit=ONE_SLOT, priority=9)
    kit.enqueue(*names("b", 3), queue="b")
    assert kit.claim(9, "a", "b") == ["b1", "b2", "b3"]


def park_happens_at_enqueue_when_the_key_is_full(kit: Kit) -> None:
    """A task enqueued with a full key is parked immediately, so claims never examine it (_rules/limits.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("T", 5), limit=ONE_SLOT)
    kit.enqueue(*names("P", 2), limit=ONE_SLOT, partition="p")
    kit.enqueue("later", limit=ONE_SLOT, delay=10)
    assert kit.limit("k") == (1, 7)
    kit.advance(10)
    kit.maintain()
    assert kit.limit("k") == (1, 8)


def park_spares_ordered_partitions_at_enqueue(kit: Kit) -> None:
    """A task in an ordered partition is queued behind its head, not parked when enqueued (_rules/limits.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x")
    kit.enqueue("B", partition="!x", limit=ONE_SLOT)
    assert kit.limit("k") == (1, 0)
    assert kit.claim(9) == ["A"]
    kit.ack("A")
    assert kit.claim(9) == []
    assert kit.limit("k") == (1, 1)


def park_takes_at_most_a_hundred_a_claim(kit: Kit) -> None:
    """One claim parks at most 100 tasks and then reports ``more`` (§8)."""
    kit.enqueue(*names("T", 251), limit=ONE_SLOT)
    parked = []
    for _ in range(3):
        reserved = kit.request_claim(9)
        parked.append((len(reserved.deliveries), reserved.more, kit.limit("k")[1]))
    assert parked == [(1, True, 100), (0, True, 200), (0, False, 250)]


def park_of_a_crowd_hides_no_work(kit: Kit) -> None:
    """Claiming again while ``more`` is set finds work behind any number of tasks with a full key (§8)."""
    kit.enqueue(*names("T", 250), limit=ONE_SLOT)
    kit.enqueue("work")
    kit.enqueue("elsewhere", queue="other")
    assert kit.claim() == ["T1"]
    assert kit.claim(1, "q", "other") == ["elsewhere"]
    assert kit.claim(1, "q", "other") == ["work"]


def park_counts_among_what_is_ready(kit: Kit) -> None:
    """Parked tasks count as ready in their queue and as waiting in their partition (base.py, QueueStats)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", "B", limit=ONE_SLOT, priority=3)
    kit.enqueue("C", limit=ONE_SLOT, partition="p")
    kit.claim(9)
    assert (kit.stats().ready, dict(kit.stats().by_priority)) == (3, {3: 2, 0: 1})
    info = kit.partition("p")
    assert info is not None
    assert (info.waiting, info.running) == (1, 0)


# ── unparking ──


def parked_tasks_return_in_place(kit: Kit) -> None:
    """When a slot is freed, a parked task regains its position ahead of tasks enqueued after it (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT)
    kit.enqueue("B", "C")
    kit.enqueue("D", limit=ONE_SLOT, priority=1)
    kit.enqueue("E", priority=1)
    assert kit.claim_one_by_one(1) == ["E"]
    kit.ack("running")
    assert kit.claim(9) == ["D", "B", "C"]
    kit.enqueue("F")
    kit.ack("D")
    assert kit.claim(9) == ["A", "F"]


def parked_tasks_return_first_in_line_first(kit: Kit) -> None:
    """Parked tasks get a free slot by priority and then enqueue order, not in the order they were parked (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", "B", limit=ONE_SLOT)
    kit.enqueue("C", limit=ONE_SLOT, priority=5)
    kit.claim(9)
    kit.enqueue("D", limit=ONE_SLOT, priority=7)
    kit.ack("running")
    assert kit.work_off() == ["D", "C", "A", "B"]


def parked_tasks_return_as_many_as_there_are_slots(kit: Kit) -> None:
    """Each freed slot unparks exactly one task (_rules/limits.py)."""
    kit.enqueue(*names("T", 9), limit=Limit("k", 3))
    kit.claim(3)
    kit.claim(9)
    assert kit.limit("k") == (3, 6)
    kit.ack("T1", "T2")
    kit.store.pause_queue("q", True)
    kit.claim(9)
    assert kit.limit("k")[1] >= 4
    kit.store.pause_queue("q", False)
    assert kit.claim(9) == ["T4", "T5"]
    assert kit.limit("k") == (3, 4)


def parked_tasks_of_several_queues_share_a_free_slot(kit: Kit) -> None:
    """A queue without workers keeps a free slot from other queues for at most a second (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", queue="a", limit=ONE_SLOT)
    kit.enqueue("B", queue="b", limit=ONE_SLOT)
    kit.ack("running")
    assert kit.claim_after_hold(9, "b") == ["B"]
    assert kit.claim(9, "a") == []
    kit.ack("B")
    assert kit.claim(9, "a") == ["A"]


def parked_tasks_of_a_paused_queue_keep_no_slot(kit: Kit) -> None:
    """A paused queue's parked tasks leave free slots to other queues, and run after it is resumed (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", queue="a", limit=ONE_SLOT)
    kit.enqueue("B", queue="b", limit=ONE_SLOT)
    kit.store.pause_queue("a", True)
    kit.ack("running")
    assert kit.claim(9, "a", "b") == ["B"]
    kit.ack("B")
    kit.store.pause_queue("a", False)
    assert kit.claim(9, "a", "b") == ["A"]


def parked_tasks_stay_while_their_own_limit_is_reached(kit: Kit) -> None:
    """A task stays parked while its own limit is reached, even if tasks with a higher limit can start (§8)."""
    for number in range(3):
        occupy(kit, Limit("k", 3), f"running {number}")
    kit.enqueue("one", limit=ONE_SLOT)
    kit.enqueue("three", limit=Limit("k", 3))
    kit.ack("running 0")
    assert kit.claim(9) == ["three"]
    kit.ack("running 1", "running 2")
    assert kit.claim(9) == []
    kit.ack("three")
    assert kit.claim(9) == ["one"]


def parked_tasks_return_after_lost_leases(kit: Kit) -> None:
    """An expired lease frees its slot, and the requeued task precedes the parked ones (§8)."""
    kit.enqueue(*names("T", 3), limit=ONE_SLOT, max_attempts=9)
    kit.claim(9)
    kit.claim(9)
    kit.advance(LEASE)
    assert kit.claim(9) == ["T1"]
    kit.die("T1")
    assert kit.work_off() == ["T2", "T3"]


def settle_and_claim_fills_the_slot_it_frees(kit: Kit) -> None:
    """A settle-and-reserve call gives the slot that it frees to the key's next task (§8; base.py)."""
    kit.enqueue("A", "B", limit=ONE_SLOT)
    assert kit.claim(9) == ["A"]
    settle = Settle(items=[Settlement(kit.delivery("A"), Ack())])
    results, reserved = kit.store.settle_and_claim(settle, Claim(queues=["q"], limit=9, worker="w"))
    assert results == [True]
    assert [kit.name(delivery.id) for delivery in reserved.deliveries] == ["B"]


# ── partitions ──


def parked_head_keeps_its_ordered_partition(kit: Kit) -> None:
    """A parked head blocks its own ordered partition and nothing else (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    kit.enqueue("B", partition="!x")
    kit.enqueue("C", partition="!y")
    kit.enqueue("D")
    assert sorted(kit.claim(9)) == ["C", "D"]
    assert kit.claim(9) == []
    kit.ack("running")
    assert kit.claim(9) == ["A", "B"]


def parked_head_is_shown_in_its_partition(kit: Kit) -> None:
    """A partition with a parked head is still listed and counts that head (base.py, PartitionInfo)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", "B", partition="!x", limit=ONE_SLOT)
    kit.claim(9)
    info = kit.partition("!x")
    assert info is not None
    assert (info.waiting, info.running, info.held_by, info.blocked_until) == (2, 0, None, None)


def parked_task_of_a_parallel_partition_lets_the_next_go(kit: Kit) -> None:
    """In a parallel partition, a parked task does not block the tasks behind it (§8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="x", limit=ONE_SLOT)
    kit.enqueue("B", "C", partition="x")
    assert kit.claim(9) == ["B", "C"]
    kit.ack("running")
    assert kit.claim(9) == ["A"]


def parked_head_yields_to_a_more_urgent_task(kit: Kit) -> None:
    """When a partition with a parked head continues, a higher-priority task in it goes first (§6, §8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    assert kit.claim(9) == []
    kit.enqueue("urgent", partition="!x", priority=5)
    kit.ack("running")
    assert kit.work_off() == ["urgent", "A"]


def parked_tasks_keep_the_order_of_their_ordered_partition(kit: Kit) -> None:
    """Parking never changes the order of tasks in an ordered partition (§8, §10.3)."""
    codes = [f"!p{number}" for number in range(4)]
    for code in codes:
        kit.enqueue(*names(f"{code} ", 5), partition=code, limit=TWO)
    done = kit.work_off(n=3)
    for code in codes:
        assert [name for name in done if name.startswith(f"{code} ")] == names(f"{code} ", 5)


# ── finished while parked ──


def cancel_of_a_parked_task_ends_it(kit: Kit) -> None:
    """A parked task is cancelled immediately, and the slot goes to the next task (§2, §8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", "B", "C", limit=ONE_SLOT)
    kit.claim(9)
    assert kit.cancel("A") == [TaskState.CANCELLED]
    assert kit.limit("k") == (1, 2)
    kit.ack("running")
    assert kit.work_off() == ["B", "C"]


def cancel_of_a_parked_head_lets_its_partition_go_on(kit: Kit) -> None:
    """An ordered partition continues with its next task when its parked head is cancelled (§6, §8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    kit.enqueue("B", partition="!x")
    kit.claim(9)
    kit.cancel("A")
    assert kit.claim(9) == ["B"]


def expires_ends_a_parked_task(kit: Kit) -> None:
    """A claim or maintenance expires a parked task that was not started in time (§2, §8)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", limit=ONE_SLOT, expires=5)
    kit.enqueue("B", limit=ONE_SLOT)
    kit.enqueue("C", partition="!x", limit=ONE_SLOT, expires=5)
    kit.enqueue("D", partition="!x")
    assert kit.claim(9) == []
    kit.advance(5)
    assert kit.claim(9) == ["D"]
    assert kit.states("A", "C") == [TaskState.EXPIRED] * 2
    assert kit.limit("k") == (1, 1)
    kit.ack("running")
    assert kit.claim(9) == ["B"]


def skip_makes_a_parked_head_dead(kit: Kit) -> None:
    """Skipping an ordered partition's parked head dead-letters it and releases the next task (§6; base.py)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    kit.enqueue("B", partition="!x")
    kit.claim(9)
    assert kit.store.skip_head("q", "!x")
    assert (kit.state("A"), kit.info("A").reason) == (TaskState.FAILED, "skipped")
    assert kit.claim(9) == ["B"]
    assert kit.limit("k") == (1, 0)


def parked_partition_leaves_nothing_behind(kit: Kit) -> None:
    """A partition is removed when its last task finishes while parked (§6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    kit.enqueue("B", partition="x", limit=ONE_SLOT)
    kit.claim(9)
    kit.cancel("A", "B")
    assert (kit.partition("!x"), kit.partition("x"), kit.stats().partitions) == (None, None, 0)


def replay_into_a_full_key_parks(kit: Kit) -> None:
    """A replayed task of a full key waits for a slot like any other (§8, §2)."""
    kit.enqueue("A", limit=ONE_SLOT)
    kit.claim()
    kit.die("A")
    occupy(kit, ONE_SLOT)
    assert kit.replay("A") == [True]
    assert (kit.claim(9), kit.info("A").parked) == ([], True)
    kit.ack("running")
    assert kit.claim(9) == ["A"]


def parked_tasks_return_by_turns_between_partitions(kit: Kit) -> None:
    """Parallel partitions that share a full key take turns at its slots, regardless of enqueue order (§6, §8)."""
    kit.enqueue(*names("a", 6), partition="a", limit=ONE_SLOT)
    kit.enqueue(*names("b", 3), partition="b", limit=ONE_SLOT)
    assert kit.work_off(n=9) == ["a1", "b1", "a2", "b2", "a3", "b3", "a4", "a5", "a6"]


def parked_tasks_return_by_weight(kit: Kit) -> None:
    """Partitions share a key's slots in proportion to their weights (§6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("a", 6), partition="a", weight=2, limit=ONE_SLOT)
    kit.enqueue(*names("b", 3), partition="b", limit=ONE_SLOT)
    kit.ack("running")
    expected = "aabaabaab" if kit.store.facts.fairness else "abaabaaba"
    assert "".join(name[0] for name in kit.work_off(n=1)) == expected


def parked_late_comer_gets_its_turn_and_no_more(kit: Kit) -> None:
    """A partition that joins a full key late neither waits for the whole backlog nor catches up (§6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue(*names("a", 4), partition="a", limit=ONE_SLOT)
    kit.ack("running")
    for _ in range(2):
        kit.ack(*kit.claim(1))
    assert kit.claim(1) == ["a3"]
    kit.enqueue(*names("b", 3), partition="b", limit=ONE_SLOT)
    kit.enqueue(*names("c", 1), partition="c", limit=ONE_SLOT)
    kit.ack("a3")
    first_round = ["a4", "b1", "c1"] if kit.store.facts.fairness else ["b1", "c1", "a4"]
    assert kit.work_off(n=1) == [*first_round, "b2", "b3"]


def parked_partition_returns_in_its_order(kit: Kit) -> None:
    """Parked tasks keep their order within a partition, regardless of which was parked first (§6, §8)."""
    kit.enqueue("A1", "A2", partition="a", limit=ONE_SLOT)
    assert kit.claim(9) == ["A1"]
    kit.settle("A1", Retry(5 * SECOND))
    kit.enqueue("X", limit=ONE_SLOT, priority=9)
    assert kit.claim(9) == ["X"]
    kit.advance(6)
    assert kit.claim(9) == []
    kit.ack("X")
    assert kit.work_off(n=1) == ["A1", "A2"]


def parked_head_is_overtaken_by_a_more_urgent_task(kit: Kit) -> None:
    """A higher-priority task replaces a parked head and is not blocked by that head's limit (§6)."""
    occupy(kit, ONE_SLOT)
    kit.enqueue("A", partition="!x", limit=ONE_SLOT)
    assert kit.claim(9) == []
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.claim(9) == ["urgent"]


def replay_promotes_due_tasks_of_the_queue_it_leaves(kit: Kit) -> None:
    """A replay into another queue promotes what is due in both, which decides whether a task is parked (§8)."""
    limit = Limit("k", 1)
    kit.enqueue("dead")
    assert kit.claim() == ["dead"]
    kit.die("dead")
    kit.enqueue("due", partition="b", limit=limit, delay=1)
    kit.advance(2)
    assert kit.store.partitions("q") == []  # by name, a server also finds a customer with an unpromoted task
    kit.replay("dead", queue="other")
    assert [info.code for info in kit.store.partitions("q")] == ["b"]


def claim_handles_due_work_of_its_queues_by_name(kit: Kit) -> None:
    """Whether a due task is parked does not depend on the order in which a claim names its queues (§8)."""
    claimed = []
    for first, second, order in (("a", "b", 1), ("c", "d", -1)):
        kit.enqueue(f"lost {second}", queue=second, limit=Limit(first, 9))
        kit.claim(1, second)
        kit.enqueue(f"limited {first}", queue=first, limit=Limit(first, 1), delay=1)
        kit.enqueue(f"partitioned {first}", queue=first, partition="p", delay=2)
        kit.advance(LEASE + 1)
        claimed.append([name.split()[0] for name in kit.claim(9, *[first, second][::order])])
    assert claimed[0] == claimed[1]
