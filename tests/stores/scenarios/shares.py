"""A queue's settings for its partitions: turns in an aging queue, shares of time, and the plan (model.md §6)."""

from collections import Counter
from collections.abc import Mapping

from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Settle, Settlement
from taskmq.control import PartitionControl
from taskmq.outcome import Ack
from tests.stores.scenarios.kit import Kit, names, needs, us


def _finish(kit: Kit, name: str, seconds: float) -> None:
    assert kit.store.settle(Settle(items=[Settlement(kit.delivery(name), Ack(), 0, ran_for=us(seconds))])) == [True]


def _seconds_by_partition(kit: Kit, durations: Mapping[str, float], count: int) -> Counter[str]:
    """Run ``count`` single tasks, whose names begin with their partitions, and return the time of each partition."""
    seconds = Counter[str]()
    for _ in range(count):
        (name,) = kit.claim(1)
        kit.advance(durations[name[0]])
        _finish(kit, name, durations[name[0]])
        seconds[name[0]] += round(durations[name[0]])
    return seconds


def _check_equal_time(kit: Kit, weight: int = 1) -> None:
    _seconds_by_partition(kit, {"q": 1, "s": 10}, 15)
    seconds = _seconds_by_partition(kit, {"q": 1, "s": 10}, 44 * weight)
    assert abs(seconds["q"] / weight - seconds["s"]) <= 11  # one task of each


@needs("fairness")
def partitions_share_time_by_weight(kit: Kit) -> None:
    """With ``share="time"``, a partition with quick tasks gets as much time as one with slow tasks (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("s", 60), partition="s")
    kit.enqueue(*names("q", 110), partition="q", weight=2)
    _check_equal_time(kit, weight=2)


@needs("fairness")
def unpartitioned_tasks_share_time(kit: Kit) -> None:
    """The unpartitioned tasks together get the time of one partition (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("s", 40))
    kit.enqueue(*names("q", 60), partition="q")
    _check_equal_time(kit)


@needs("fairness")
def partitions_share_time_at_a_concurrency_key(kit: Kit) -> None:
    """Partitions also share the time of a key's slots (§8)."""
    kit.configure(share="time")
    kit.enqueue("running", limit=Limit("erp", 1), partition="other")
    assert kit.claim(1) == ["running"]
    kit.enqueue(*names("s", 40), partition="s", limit=Limit("erp", 1))
    kit.enqueue(*names("q", 60), partition="q", limit=Limit("erp", 1))
    _finish(kit, "running", 1)
    _check_equal_time(kit)


@needs("fairness")
def busy_queue_begins_to_share_time(kit: Kit) -> None:
    """An operator can change ``share`` while tasks wait (§6)."""
    kit.enqueue(*names("s", 40), partition="s")
    kit.enqueue(*names("q", 80), partition="q")
    assert _seconds_by_partition(kit, {"q": 1, "s": 10}, 4) == {"q": 2, "s": 20}
    kit.configure(share="time")
    _check_equal_time(kit)
    kit.configure(share="starts")
    assert _seconds_by_partition(kit, {"q": 1, "s": 10}, 8) == {"q": 4, "s": 40}


@needs("fairness")
def flood_without_an_estimate_does_not_take_every_slot(kit: Kit) -> None:
    """Each running task of a partition without a finished task counts for a deposit (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("q", 20), partition="q")
    _seconds_by_partition(kit, {"q": 1}, 2)
    kit.enqueue(*names("s", 20), partition="s")
    assert Counter(name[0] for name in kit.claim(8)) == {"q": 7, "s": 1}


@needs("fairness")
def absurd_duration_starves_no_partition(kit: Kit) -> None:
    """An attempt counts as at most 72 minutes, and a lost lease as no time (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("a", 30), partition="a")
    kit.enqueue(*names("b", 30), partition="b")
    _seconds_by_partition(kit, {"a": 20, "b": 20}, 2)
    assert set(kit.claim(2)) == {"a2", "b2"}
    _finish(kit, "a2", 10 * 365 * 86_400)
    kit.advance(50)  # the lease of b2 ends
    for _ in range(7):
        (name,) = kit.claim(1)
        assert name[0] == "b"
        _finish(kit, name, 620)
    assert kit.claim(1) == ["a3"]


@needs("fairness")
def time_is_charged_once(kit: Kit) -> None:
    """After one slow task, a partition waits until another has used as much time, and then takes equal turns (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("a", 20), partition="a")
    kit.enqueue(*names("b", 40), partition="b")
    assert _seconds_by_partition(kit, {"a": 21, "b": 2}, 12) == {"a": 21, "b": 22}
    assert _seconds_by_partition(kit, {"a": 2, "b": 2}, 10) == {"a": 10, "b": 10}


@needs("fairness")
def change_of_share_ends_debts_and_deposits(kit: Kit) -> None:
    """Neither used time nor running tasks delay a partition after the queue has stopped sharing time (§6)."""
    kit.configure(share="time")
    kit.enqueue(*names("a", 30), partition="a")
    _finish(kit, kit.claim(20)[0], 3000)
    kit.enqueue(*names("b", 9), partition="b")
    kit.configure(share="starts")
    assert Counter(name[0] for name in kit.claim(4)) == {"a": 2, "b": 2}


@needs("fairness")
def running_unpartitioned_tasks_count_after_a_change_of_share(kit: Kit) -> None:
    """Unpartitioned tasks that have started before the queue began to share time count for deposits (§6)."""
    kit.enqueue(*names("u", 20))
    kit.claim(8)
    kit.enqueue(*names("a", 9), partition="a")
    kit.configure(share="time")
    assert Counter(name[0] for name in kit.claim(8)) == {"u": 1, "a": 7}


@needs("fairness")
def empty_partition_keeps_its_estimate_for_a_minute(kit: Kit) -> None:
    """An empty partition is kept for its debt, but is not listed (§6)."""
    kit.configure(share="time")
    kit.enqueue("q1", partition="q")
    _seconds_by_partition(kit, {"q": 1}, 1)
    assert kit.partition("q") is None
    for code in "stu":
        kit.enqueue(*names(code, 9), partition=code)
    _seconds_by_partition(kit, dict.fromkeys("stu", 15), 3)
    kit.enqueue("q2", partition="q")
    assert kit.claim(1) == ["q2"]
    kit.ack("q2")
    kit.work_off()
    kit.advance(61)
    assert kit.claim(1) == []
    assert kit.stats().partitions == 0


@needs("fairness")
def aging_queue_with_share_gives_turns(kit: Kit) -> None:
    """Partitions take turns by weight whatever their priorities are, and aging orders the tasks within each (§6)."""
    kit.configure(order="aging", share="starts")
    kit.enqueue(*names("a", 4), partition="a", priority=9)
    kit.advance(40)
    kit.enqueue("b-old", partition="b")
    kit.enqueue("b-urgent", partition="b", priority=2)
    kit.enqueue(*names("plain", 2))
    assert kit.work_off() == ["a1", "b-urgent", "plain1", "a2", "b-old", "plain2", "a3", "a4"]


@needs("fairness")
def busy_aging_queue_begins_and_ends_its_turns(kit: Kit) -> None:
    """The partitions of an aging queue join the first round in the order of their heads (§6)."""
    kit.configure(order="aging")
    for code in "cba":
        kit.enqueue(*names(code, 4), partition=code)
        kit.advance(1)
    assert kit.claim(1) == ["c1"]
    kit.configure(order="aging", share="starts")
    assert kit.claim(4) == ["c2", "b1", "a1", "c3"]
    kit.configure(order="aging")
    assert kit.claim(4) == ["c4", "b2", "b3", "b4"]


@needs("fairness")
def aging_queue_shares_time(kit: Kit) -> None:
    """Priorities do not affect the shares of an aging queue (§6)."""
    kit.configure(order="aging", share="time")
    kit.enqueue(*names("s", 40), partition="s", priority=9)
    kit.enqueue(*names("q", 60), partition="q")
    _check_equal_time(kit)


@needs("fairness")
def aging_queue_with_share_gives_turns_at_a_key(kit: Kit) -> None:
    """At a limit key, the partitions take turns too, and aging orders the tasks within each (§6)."""
    kit.configure(order="aging", share="starts")
    kit.enqueue(*names("a", 6), partition="a", limit=Limit("erp", 1))
    assert kit.claim(9) == ["a1"]
    kit.advance(1)
    kit.enqueue("b-old", partition="b", limit=Limit("erp", 1))
    kit.enqueue("b-urgent", partition="b", priority=2, limit=Limit("erp", 1))
    kit.ack("a1")
    assert kit.work_off() == ["a2", "b-urgent", "a3", "b-old", "a4", "a5", "a6"]


@needs("fairness")
def plan_of_an_operator_replaces_that_of_the_queue_and_the_tasks(kit: Kit) -> None:
    """An operator's setting applies before the queue's, and that before the tasks'. Changes are immediate (§6)."""
    kit.enqueue(*names("t", 9), partition="x", most=7)
    kit.configure(partition_max_running=2)
    assert len(kit.claim(9)) == 2
    control = PartitionControl(kit.store, "q", "x")
    control.configure(max_running=3)
    kit.configure(partition_max_running=5)
    assert len(kit.claim(9)) == 1
    control.reset()
    kit.enqueue("t10", partition="x", most=7)
    assert len(kit.claim(9)) == 2
    kit.configure()
    assert len(kit.claim(9)) == 5


@needs("fairness")
def plan_of_a_queue_covers_only_customers(kit: Kit) -> None:
    """The queue's plan applies to parallel partitions and their orders, and to no other tasks (§6)."""
    kit.enqueue("w1", "w2", partition="waiting")
    kit.configure(partition_rate="1/h")
    kit.enqueue("p1", "p2")
    kit.enqueue("o1", "o2", partition="!o")
    for order in "abc":
        kit.enqueue(order, partition=f"!{order}", customer=Partition("x"))
    assert sorted(kit.work_off()) == ["a", "o1", "o2", "p1", "p2", "w1"]
    kit.configure(partition_rate="2/h")
    assert sorted(kit.work_off()) == ["b", "w2"]
