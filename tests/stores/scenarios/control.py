"""Operator actions on partitions and queues (§6, §8; base.py)."""

from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit


def pause_partition_stops_only_it(kit: Kit) -> None:
    """Pausing a partition stops only its tasks, which continue in order after it is resumed (base.py)."""
    kit.enqueue("A", "B", partition="!x")
    kit.enqueue("C", partition="!y")
    kit.enqueue("D")
    kit.store.pause_partition("q", "!x", True)
    assert sorted(kit.claim(9)) == ["C", "D"]
    kit.ack("C", "D")
    kit.store.pause_partition("q", "!x", False)
    assert kit.work_off() == ["A", "B"]


def pause_partition_holds_for_tasks_to_come(kit: Kit) -> None:
    """A partition can be paused before it has any tasks, and is then listed as paused (base.py)."""
    kit.store.pause_partition("q", "x", True)
    info = kit.partition("x")
    assert info is not None
    assert (info.paused, info.waiting) == (True, 0)
    kit.enqueue("A", partition="x")
    kit.advance(3600)
    kit.maintain()
    assert kit.claim(9) == []
    kit.store.pause_partition("q", "x", False)
    assert kit.claim(9) == ["A"]


def resume_partition_leaves_nothing_behind(kit: Kit) -> None:
    """Resuming an empty partition removes its record (§6)."""
    kit.store.pause_partition("q", "!x", True)
    kit.store.pause_partition("q", "!x", False)
    kit.store.pause_partition("q", "!y", False)
    assert (kit.partition("!x"), kit.partition("!y"), kit.stats().partitions) == (None, None, 0)


def pause_partition_lets_what_runs_end(kit: Kit) -> None:
    """Pausing a partition does not affect tasks in flight, but their retries wait (base.py)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.store.pause_partition("q", "!x", True)
    kit.retry("A")
    assert kit.claim(9) == []
    kit.store.pause_partition("q", "!x", False)
    assert kit.work_off() == ["A", "B"]


def release_tries_the_head_again_in_its_place(kit: Kit) -> None:
    """Releasing a held partition retries its dead head with a new retry budget, then continues in order (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x", max_attempts=2)
    kit.claim()
    kit.die("A")
    assert kit.store.release_partition("q", "!x")
    assert (kit.state("A"), kit.info("A").attempt, kit.info("A").replays) == (TaskState.QUEUED, 0, 1)
    assert kit.work_off() == ["A", "B"]


def release_without_a_hold_does_nothing(kit: Kit) -> None:
    """Releasing a partition that is not held does nothing (base.py)."""
    kit.enqueue("A", partition="!x")
    assert [kit.store.release_partition("q", code) for code in ("!x", "!unknown")] == [False, False]
    assert kit.claim() == ["A"]


def skip_frees_a_held_partition(kit: Kit) -> None:
    """Skipping a dead head leaves it dead and releases the next task (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.die("A")
    assert kit.store.skip_head("q", "!x")
    assert (kit.claim(), kit.state("A")) == (["B"], TaskState.FAILED)


def skip_makes_a_blocked_head_dead(kit: Kit) -> None:
    """Skipping a head that is waiting for a retry dead-letters it and unblocks the partition (§6; base.py)."""
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.retry("A", delay=3600)
    assert kit.store.skip_head("q", "!x")
    assert (kit.state("A"), kit.info("A").reason) == (TaskState.FAILED, "skipped")
    assert kit.claim() == ["B"]


def skip_leaves_a_running_head_alone(kit: Kit) -> None:
    """A claimed head cannot be skipped (base.py)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    assert not kit.store.skip_head("q", "!x")
    kit.ack("A")
    assert not kit.store.skip_head("q", "!x")


def replay_of_a_held_head_frees_its_partition(kit: Kit) -> None:
    """Replaying the dead head releases its partition, and the head keeps its position (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x")
    kit.claim()
    kit.die("A")
    assert kit.replay("A") == [True]
    assert kit.work_off() == ["A", "B"]


def replay_of_a_held_head_that_is_alone_works(kit: Kit) -> None:
    """A dead head can be replayed even if it is the only task in its held partition (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.die("A")
    assert kit.replay("A") == [True]
    assert kit.work_off() == ["A"]
    assert kit.partition("!x") is None


def delete_queue_waits_for_its_tasks(kit: Kit) -> None:
    """A queue can be deleted only without unfinished tasks; its history and keys are deleted too (base.py)."""
    kit.configure(weight=7)
    kit.enqueue("A", key="k")
    assert not kit.store.delete_queue("q")
    kit.claim()
    kit.ack("A")
    assert kit.store.delete_queue("q")
    assert (kit.look("A"), kit.store.stats(["q"])) == (None, [])
    assert not kit.enqueue("A2", key="k")[0].duplicate
    assert kit.stats().config.weight == 1
