"""``on_dead="hold"``: a dead task stops its ordered partition (§6)."""

from taskmq._rules.endings import DEADLOCK, SKIPPED
from taskmq._stores.base import Settle, Settlement
from taskmq.outcome import Dead
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs


def die_with_hold_stops_an_ordered_partition(kit: Kit) -> None:
    """A dead task stops its ordered partition, regardless of elapsed time and new tasks (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.die("A")
    assert kit.claim(9) == []
    kit.advance(3600)
    kit.maintain()
    kit.enqueue("urgent", partition="!x", priority=9)
    assert kit.claim(9) == []


def die_with_hold_shows_who_holds(kit: Kit) -> None:
    """A held partition reports the dead task that stopped it, even if it has no other tasks (§6; base.py)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.die("A")
    info = kit.partition("!x")
    assert info is not None
    assert (info.held_by, info.waiting, info.running) == (kit.id("A"), 0, 0)


def die_with_hold_stops_nobody_else(kit: Kit) -> None:
    """A hold does not affect other ordered partitions, parallel partitions or unpartitioned tasks (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "A2", partition="!x")
    kit.enqueue("B", partition="!y")
    kit.enqueue("C", "C2", partition="x")
    kit.enqueue("D", "D2")
    kit.claim_one_by_one(6)
    for name in ("A", "C", "D"):
        kit.die(name)
    kit.ack("B", "C2", "D2")
    kit.enqueue("B3", partition="!y")
    kit.enqueue("C3", partition="x")
    kit.enqueue("D3")
    assert sorted(kit.claim(9)) == ["B3", "C3", "D3"]


def lost_last_attempt_with_hold_stops_its_partition(kit: Kit) -> None:
    """A task dead-lettered because of expired leases stops its partition like any other dead task (§6, §2)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!x", max_attempts=1)
    kit.enqueue("B", partition="!x")
    kit.claim()
    kit.start("A")
    kit.lose_leases()
    assert kit.claim() == []
    info = kit.partition("!x")
    assert info is not None
    assert info.held_by == kit.id("A")


def retry_with_hold_stops_nothing(kit: Kit) -> None:
    """A retry does not hold the partition; it blocks it only until the delay ends (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.retry("A", delay=10)
    kit.advance(10)
    assert kit.work_off() == ["A", "B"]


def cancel_and_expiry_with_hold_stop_nothing(kit: Kit) -> None:
    """A cancelled or expired head does not hold its partition (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!x")
    kit.enqueue("B", partition="!x", expires=10)
    kit.enqueue("C", partition="!x")
    kit.cancel("A")
    kit.advance(10)
    assert kit.claim() == ["C"]


def hold_is_not_caused_by_a_deadlock_or_a_skip(kit: Kit) -> None:
    """A failure that resolves a deadlock, or that carries out an operator's skip, lets the order continue (§6)."""
    kit.enqueue("A", "B", "C", partition="!x")
    for name, outcome in (("A", Dead(DEADLOCK, "a cycle")), ("B", Dead("skipped", SKIPPED))):
        assert kit.claim() == [name]
        kit.store.settle(Settle(items=[Settlement(kit.delivery(name), outcome)]))
    assert kit.claim() == ["C"]


def hold_is_not_kept_by_the_orders_of_debounce_keys_and_schedules(kit: Kit) -> None:
    """These orders continue after a failure (§6)."""
    for code in ("!debounce:7", "!schedule:daily"):
        kit.enqueue(f"{code} A", f"{code} B", partition=code)
        kit.die(*kit.claim())
        assert kit.work_off() == [f"{code} B"]


def hold_is_a_setting_of_the_queue(kit: Kit) -> None:
    """A queue without settings holds, and one with on_dead="continue" does not (§6)."""
    kit.configure("lenient", on_dead="continue")
    for queue in ("strictly", "lenient"):
        kit.enqueue(f"{queue} A", f"{queue} B", queue=queue, partition="!x")
        kit.claim(1, queue)
        kit.die(f"{queue} A")
    assert kit.claim(9, "strictly", "lenient") == ["lenient B"]


def die_with_hold_outlives_the_record(kit: Kit) -> None:
    """A hold lasts until an operator ends it, even after the dead head's retention period (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!x", retention=5)
    kit.enqueue("B", partition="!x")
    kit.claim()
    kit.die("A")
    kit.advance(5)
    kit.maintain()
    assert kit.claim() == []
    assert kit.store.skip_head("q", "!x")
    assert kit.claim() == ["B"]


@needs("fairness")
def die_with_hold_keeps_the_task_beyond_its_retention(kit: Kit) -> None:
    """Retention deletes a failed task only after it has stopped holding its partition (§6)."""
    kit.configure(on_dead="hold")
    for retention in (0, 5):
        first, second, skipped = (f"{name}{retention}" for name in "ABC")
        kit.enqueue(first, second, partition="!x", retention=retention)
        kit.enqueue(skipped, partition="!y", retention=retention)
        kit.claim(2, runs=False)
        kit.die(first)
        kit.die(skipped)
        for _ in range(2):
            kit.advance(3600)
            kit.maintain()
        assert kit.stats().dead == 2
        assert kit.store.release_partition("q", "!x")
        assert kit.store.skip_head("q", "!y")
        assert kit.work_off() == [first, second]
        kit.advance(60)
        kit.maintain()
        assert (kit.look(skipped), kit.stats().dead) == (None, 0)


def purge_of_a_held_head_frees_its_partition(kit: Kit) -> None:
    """Purging the dead head releases its partition (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.die("A")
    assert kit.claim() == []
    assert kit.store.purge([kit.id("A")]) == 1
    assert kit.claim() == ["B"]


def hold_follows_a_failure_that_lasts_until_the_time_is_up(kit: Kit) -> None:
    """An ordered task that would expire after a failed attempt fails and holds, however its time ends (§2, §6)."""
    kit.configure(on_dead="hold")
    names = ("in_backoff", "retried_late", "dead_late", "lost")
    for name in names:
        kit.enqueue(name, partition=f"!{name}", deadline=10)
    kit.claim(4, lease=20)
    for name in names:
        kit.enqueue(f"behind_{name}", partition=f"!{name}")
    kit.retry("in_backoff", delay=60)
    kit.start("lost")
    kit.advance(10)
    kit.retry("retried_late")
    kit.die("dead_late")
    kit.advance(60)
    kit.maintain()
    assert kit.states(*names) == [TaskState.FAILED] * 4
    assert [kit.info(name).reason == "expired" for name in names] == [True, True, False, True]
    assert kit.claim(4) == []
    kit.replay(*names)
    assert sorted(kit.claim(4)) == sorted(names)
