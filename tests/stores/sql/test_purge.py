"""A purge removes a queue's waiting tasks in every state, and nothing else."""

from contextlib import closing
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from taskmq._jobs.long_tasks.child_outcomes import Child
from taskmq._jobs.long_tasks.entries import CHILD, HAS_CHILDREN, Entry
from taskmq._model.durations import Moment
from taskmq._model.queue import Limit
from taskmq._stores.base import Find, Settle, Settlement, Store
from taskmq._stores.sql.operations import purge
from taskmq.control import PartitionControl, QueueControl
from taskmq.outcome import Retry
from taskmq.state import TaskState
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.sql.helpers import claim, enqueue_all, message


def _states(store: Store) -> dict[str, list[TaskState]]:
    """Of the tasks by partition, those of another queue by its name; oldest first."""
    states: dict[str, list[TaskState]] = {}
    for task in sorted(store.find(Find(limit=100)).tasks, key=lambda task: task.id):
        states.setdefault(task.partition or task.queue, []).append(task.state)
    return states


@pytest.mark.parametrize("name", ["memory", "sqlite", "postgresql", "mariadb", "redis", "redis-nolua", "redis-cluster"])
def test_purge_cancels_all_waiting_tasks(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(purge, "MAX_TASKS", 2)
    monkeypatch.setattr(purge, "PARTITIONS_PER_QUERY", 1)
    clock = FakeClock()
    store = STORES[name](clock, tmp_path)
    enqueue_all(store, message())
    assert store.settle(Settle(items=[Settlement(claim(store)[0], Retry(10_000_000, "once more"))])) == [True]
    enqueue_all(store, *(message(partition=code) for code in ("!a", "!a", "!a", "b", "b", "c")))
    running = {delivery.id for delivery in claim(store, 3)}
    single_slot = Limit("one", 1)
    enqueue_all(store, message(limit=single_slot), message(limit=single_slot), message(limit=single_slot))
    running |= {delivery.id for delivery in claim(store, 1)}
    delayed = msgspec.structs.replace(message(), run_after=Moment(5_000_000, relative=True))
    enqueue_all(store, delayed, message(), message("other"), message("other", "b"))
    before = _states(store)

    assert PartitionControl(store, "q", "!a").purge() == before["!a"].count(TaskState.QUEUED) > 0
    waiting = [task for task in store.find(Find(queue="q", limit=100)).tasks if not task.state.terminal]
    assert QueueControl(store, "q").purge() == len(waiting) - len(running) > 5

    remaining_ids = {task.id for task in store.find(Find(queue="q", limit=100)).tasks if not task.state.terminal}
    assert remaining_ids == running
    assert _states(store)["other"] == [TaskState.QUEUED]
    assert QueueControl(store, "q").purge() == QueueControl(store, "unknown").purge() == 0
    (stats,) = store.stats(["q"])
    assert (stats.scheduled, stats.ready, stats.retrying, stats.running) == (0, 0, 0, len(running))
    store.close()


@pytest.mark.parametrize("name", ["memory", "sqlite", "postgresql", "mariadb", "redis"])
@pytest.mark.parametrize("scenario", ["ready", "behind a head", "paused queue", "paused partition", "parked"])
def test_purge_finds_the_children_of_a_queued_parent(name: str, scenario: str, tmp_path: Path) -> None:
    with closing(STORES[name](FakeClock(), tmp_path)) as store:
        code = "a" if scenario in ("behind a head", "paused partition") else None
        limit = Limit("one", 1) if scenario == "parked" else None
        parent, child = message(partition=code, limit=limit), message("other")
        enqueue_all(store, parent, child)
        (delivery,) = claim(store)
        child_entry = Entry(msgspec.Raw(msgspec.json.encode(Child(child.id, "other", enqueued=True)))).text()
        assert store.save_checkpoints(delivery, {HAS_CHILDREN: Entry().text(), CHILD + "child": child_entry})
        assert store.settle(Settle(items=[Settlement(delivery, Retry(0, "woken"))])) == [True]
        if scenario in ("behind a head", "parked"):
            enqueue_all(store, *(replace(message(partition=code, limit=limit), priority=9) for _ in range(2)))
            assert parent.id not in [delivery.id for delivery in claim(store, 3 if limit else 1)]
        store.pause_queue("q", scenario == "paused queue")
        store.pause_partition("q", "a", scenario == "paused partition")
        assert store.get([parent.id])[0].state is TaskState.QUEUED

        QueueControl(store, "q").purge()
        assert [task.state for task in store.get([parent.id, child.id])] == [TaskState.CANCELLED] * 2
