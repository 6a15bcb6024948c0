"""A separate retention for tasks that end as FAILED (model.md §2)."""

from taskmq._stores.base import Settle, Settlement
from taskmq._stores.common.aborted import TAG
from taskmq._stores.values.endings import PendingEnding
from taskmq.outcome import Dead
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, us

HOUR = 3600


def _pass(kit: Kit, seconds: float) -> None:
    kit.advance(seconds)
    kit.maintain()


def failed_retention_applies_only_to_failures(kit: Kit) -> None:
    """A task that fails, loses its last lease or is skipped has its own retention, unlike any other (§2)."""
    kit.enqueue("succeeded", "failed", "lost", retention=0, failed_retention=HOUR, max_attempts=1)
    kit.claim(3)
    kit.start("lost")
    kit.ack("succeeded")
    kit.die("failed")
    kit.enqueue("cancelled", "skipped", retention=0, failed_retention=HOUR, partition="!x")
    kit.cancel("cancelled")
    assert kit.store.skip_head("q", "!x")
    kit.enqueue("expired", retention=0, failed_retention=HOUR, expires=1)
    kit.lose_leases()
    kit.maintain()
    assert kit.states("succeeded", "cancelled", "expired") == [None] * 3
    for task in map(kit.info, ("failed", "lost", "skipped")):
        assert (task.state, task.delete_at) == (TaskState.FAILED, (task.finished_at or 0) + us(HOUR))
    assert kit.stats().dead == 3
    _pass(kit, HOUR)
    assert (kit.find(), kit.stats().dead) == ([], 0)


def failed_retention_may_be_the_shorter_one(kit: Kit) -> None:
    """The tasks of one batch keep their own values, and a value of 0 keeps no failure (§2)."""
    periods = {"none": 0, "short": 5, "default": None}
    kit.enqueue_all([kit.message(name, failed_retention=period) for name, period in periods.items()])
    kit.enqueue("succeeded", failed_retention=0)
    kit.claim(4)
    for name in periods:
        kit.die(name)
    kit.ack("succeeded")
    assert (kit.states(*periods), kit.stats().dead) == ([None, TaskState.FAILED, TaskState.FAILED], 2)
    _pass(kit, 5)
    assert kit.states(*periods, "succeeded") == [None, None, TaskState.FAILED, TaskState.SUCCEEDED]


def failed_retention_survives_a_replay(kit: Kit) -> None:
    """A replayed task keeps both periods, and holds its key for as long as it has a record (§2, §7)."""
    kit.enqueue("A", key="k", retention=0, failed_retention=HOUR)
    for _ in range(2):
        kit.claim()
        kit.die("A")
        _pass(kit, HOUR - 1)
        assert kit.enqueue("B", key="k", retention=0)[0].id == kit.id("A")
        assert kit.store.replay([kit.id("A")]) == [True]
    kit.claim()
    kit.ack("A")
    assert (kit.look("A"), kit.stats().dead) == (None, 0)
    assert not kit.enqueue("C", key="k", retention=0)[0].duplicate


def failed_retention_does_not_end_a_hold(kit: Kit) -> None:
    """A failed task is kept while it holds its partition, even with a value of 0 (§6)."""
    kit.configure(on_dead="hold")
    kit.enqueue("A", "B", partition="!x", failed_retention=0)
    kit.claim(runs=False)
    kit.die("A")
    _pass(kit, HOUR)
    assert (kit.claim(), kit.state("A")) == ([], TaskState.FAILED)
    assert kit.store.skip_head("q", "!x")
    _pass(kit, 60)
    assert (kit.claim(), kit.look("A"), kit.stats().dead) == (["B"], None, 0)


def failed_retention_resumes_after_the_hooks(kit: Kit) -> None:
    """A task that was kept for a hook is then deleted by its own period, which counts from its end (§2)."""
    store = kit.store
    kit.enqueue("kept", retention=0, failed_retention=HOUR)
    kit.enqueue("not kept", failed_retention=0)
    kit.claim(2)
    kit.enqueue("skipped", retention=0, failed_retention=HOUR, tags=[TAG], partition="!x")
    assert store.skip_head("q", "!x")
    deliveries = [kit.delivery("kept"), kit.delivery("not kept")]
    store.settle(Settle(items=[Settlement(task, Dead("failed", "E"), reports_death=True) for task in deliveries]))
    _pass(kit, 5)
    store.finish_endings(list(map(PendingEnding.death_of, deliveries)))
    store.mark_reported([kit.id("skipped")])
    assert kit.look("not kept") is None
    _pass(kit, HOUR - 6)
    assert (kit.states("kept", "skipped"), kit.stats().dead) == ([TaskState.FAILED] * 2, 2)
    _pass(kit, 1)
    assert (kit.states("kept", "skipped"), kit.stats().dead) == ([None] * 2, 0)
