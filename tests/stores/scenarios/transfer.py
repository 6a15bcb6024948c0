"""The operations with which ``taskmq move`` takes tasks and keys to another store (common/transfer.py)."""

from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Receipt
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs


@needs("complete")
def moved_tasks_keep_their_options_and_end_in_the_source(kit: Kit) -> None:
    """Waiting tasks are recreated from their messages, and ``let_go`` leaves a running task alone (transfer.py)."""
    kit.enqueue("running")
    assert kit.claim() == ["running"]
    kit.enqueue("ordered", partition="!order", customer=Partition("shop"), priority=7, key="k", tags=["tag"])
    kit.enqueue("delayed", delay=60, limit=Limit("slot", 1))
    task_ids = [kit.id("ordered"), kit.id("delayed")]
    batches = list(kit.store.waiting(["q"], batch=1))
    messages = [message for batch in batches for message in batch]
    assert [message.id for message in messages] == task_ids
    assert kit.store.waiting_messages("q", [kit.id("running"), kit.id("delayed")]) == messages[1:]
    target = kit.elsewhere()
    kit.enqueue_all(messages, target)
    for original, copy in zip(kit.store.get(task_ids), target.get(task_ids), strict=True):
        for field in ("state", "partition", "customer", "priority", "key", "tags", "limit", "available_at"):
            assert getattr(copy, field) == getattr(original, field), field
    assert kit.store.let_go([kit.id("running"), *task_ids]) == 2
    assert kit.states("running", "ordered", "delayed") == [TaskState.RUNNING, TaskState.CANCELLED, TaskState.CANCELLED]
    assert (kit.info("ordered").reason, kit.store.let_go(task_ids)) == ("moved", 0)


@needs("complete")
def keys_of_finished_tasks_can_be_moved(kit: Kit) -> None:
    """A key that a finished or deleted task holds still finds its duplicate in the target store (transfer.py)."""
    kit.enqueue("recorded", key="recorded")
    kit.enqueue("deleted", key="deleted", key_ttl=3600, retention=0)
    kit.enqueue("expired", key="expired", key_ttl=1)
    kit.enqueue("without key")
    kit.work_off()
    kit.advance(2)
    kit.maintain()
    messages = [message for batch in kit.store.keys_of_finished("q", batch=1) for message in batch]
    assert sorted((message.key, kit.name(message.id)) for message in messages) == [("deleted",) * 2, ("recorded",) * 2]
    target = kit.elsewhere()
    kit.enqueue_all(messages, target)
    assert kit.enqueue("again", key="recorded", store=target) == [Receipt(kit.id("recorded"), True)]


@needs("complete")
def copies_succeed_without_running(kit: Kit) -> None:
    """``succeed_copies`` gives a waiting task its result, and leaves a running task alone (base.py)."""
    kit.enqueue("running", "copy")
    assert kit.claim() == ["running"]
    kit.store.succeed_copies({kit.id("running"): b"1", kit.id("copy"): b"2"})
    copy = kit.info("copy")
    assert (copy.state, copy.result, copy.reason, copy.error) == (TaskState.SUCCEEDED, 2, None, None)
    assert (kit.state("running"), kit.claim()) == (TaskState.RUNNING, [])
