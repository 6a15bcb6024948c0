"""Operations in the open transaction of the caller's connection take effect only if it commits (base.py)."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

from taskmq._model.envelope import has_cancel_intent
from taskmq._rules.checkpoints import COMPLETED
from taskmq._stores.base import Enqueue, Receipt
from taskmq._stores.values.scheduling import WriteSchedule
from taskmq.outcome import Suspend
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs, us
from tests.stores.scenarios.replacing import _message as replacing_message
from tests.stores.scenarios.schedules import _row as schedule_row

STEP, MESSAGE, VALUE = "step:charge", "message:approval", '{"value":1}'
ENDS = ("ROLLBACK", "COMMIT")

needs_connection = needs("transactions", "shared")


@contextmanager
def _transaction(kit: Kit, end: str) -> Iterator[Any]:
    """Yield another connection to the store's database, in a transaction that ends with the statement ``end``."""
    store: Any = kit.store
    with closing(store._engine._connect()) as connection, closing(connection.cursor()) as cursor:
        cursor.execute("BEGIN")
        yield connection
        cursor.execute(end)


@needs_connection
def task_in_a_transaction_exists_only_after_its_commit(kit: Kit) -> None:
    """Until the commit, only the transaction itself sees its task, and a rollback frees the key (base.py)."""
    kit.enqueue("earlier")
    assert kit.work_off() == ["earlier"]
    for end in ENDS:
        message = kit.message(end, key="k", partition="!order")
        with _transaction(kit, end) as connection:
            assert kit.store.enqueue_within(Enqueue(messages=[message]), connection) == [Receipt(message.id, False)]
            assert [task and task.id for task in kit.store.get_within([message.id], connection)] == [message.id]
            assert kit.look(end) is None
    assert kit.work_off() == ["COMMIT"]


@needs_connection
def checkpoint_in_a_transaction_needs_its_commit_and_the_lease(kit: Kit) -> None:
    """A value is stored with the commit, and rejected after the lease is lost (§14)."""
    kit.enqueue("A")
    kit.claim()
    for end, values in zip(ENDS, ({}, {STEP: VALUE}), strict=True):
        with _transaction(kit, end) as connection:
            assert kit.store.save_within(kit.delivery("A"), {STEP: VALUE}, connection)
        assert kit.store.load_checkpoints([kit.id("A")]) == [values]
    kit.lose_leases()
    with _transaction(kit, "COMMIT") as connection:
        assert not kit.store.save_within(kit.delivery("A"), {"step:ship": VALUE}, connection)


@needs_connection
def message_in_a_transaction_wakes_its_task_after_the_commit(kit: Kit) -> None:
    """``deliver_outbox`` wakes a suspended task only for a message that was committed (§14)."""
    kit.enqueue("A")
    kit.claim()
    assert kit.settle("A", Suspend(us(3600), key=MESSAGE))
    for end, woken_names in zip(ENDS, ([], ["A"]), strict=True):
        with _transaction(kit, end) as connection:
            assert kit.store.send_within(kit.id("A"), MESSAGE, VALUE, connection).status == "stored"
        kit.store.deliver_outbox()
        assert kit.claim() == woken_names
    assert kit.store.load_checkpoints([kit.id("A")], MESSAGE) == [{MESSAGE: VALUE}]


@needs_connection
def completion_in_a_transaction_outlasts_a_lost_lease(kit: Kit) -> None:
    """After the commit, a lost lease ends the task with its result; after a rollback, the task runs again (§10)."""
    kit.enqueue(*ENDS)
    kit.claim(2)
    for end in ENDS:
        with _transaction(kit, end) as connection:
            assert kit.store.complete_within(kit.delivery(end), "7", connection)
    assert kit.store.load_checkpoints([kit.id("ROLLBACK")], COMPLETED) == [{}]
    kit.lose_leases()
    assert (kit.state("COMMIT"), kit.info("COMMIT").result) == (TaskState.SUCCEEDED, 7)
    with _transaction(kit, "COMMIT") as connection:
        assert not kit.store.complete_within(kit.delivery("ROLLBACK"), "7", connection)
    assert kit.work_off() == ["ROLLBACK"]


@needs_connection
def cancel_intent_follows_its_transaction(kit: Kit) -> None:
    """Only a waiting task gets an intent, which the worker that claims the task reads after the end (base.py)."""
    if kit.store.has_one_write_lock:  # the caller's transaction then cancels the task itself
        return
    kit.enqueue("running", *ENDS)
    assert kit.claim() == ["running"]
    for end, state in zip(ENDS, ("rolled_back", "skip"), strict=True):
        tasks = [kit.info("running"), kit.info(end)]
        with _transaction(kit, end) as connection:
            assert kit.store.add_cancel_intents(tasks, "skip", connection) == {kit.id(end)}
            assert kit.store.read_cancel_intent(kit.id(end)) == "open"
        assert kit.claim() == [end]
        assert kit.store.read_cancel_intent(kit.id(end)) == state
    assert has_cancel_intent(kit.delivery("COMMIT").body)
    assert kit.store.read_cancel_intent(kit.id("running")) == "rolled_back"


@needs_connection
def replacement_in_a_transaction_follows_its_end(kit: Kit) -> None:
    """A rollback leaves the key to the old task, and a commit cancels that task or leaves an intent to do so (§7)."""
    kit.store.replace_tasks([replacing_message(kit, "old")])
    for end, holder in zip(ENDS, ("old", "COMMIT"), strict=True):
        with _transaction(kit, end) as connection:
            kit.store.replace_tasks([replacing_message(kit, end)], connection)
        assert [kit.name(holder.task_id) for holder in kit.store.key_holders([("q", "k")])] == [holder]
    with _transaction(kit, "COMMIT") as connection:
        assert kit.store.cancel_key("k", "q", [], connection) == [kit.id("COMMIT")]
    if kit.store.has_one_write_lock:
        assert kit.states("old", "COMMIT") == [TaskState.CANCELLED] * 2
        return
    endings = sorted((ending.kind, kit.name(ending.task_id)) for ending in kit.store.pending_links(9))
    assert endings == [("cancel", "COMMIT"), ("cancel", "old")]
    assert [kit.store.read_cancel_intent(kit.id(name)) for name in ("old", "COMMIT")] == ["cancel"] * 2


@needs_connection
def schedule_in_a_transaction_exists_only_after_its_commit(kit: Kit) -> None:
    """The transaction reads its own schedule, which others see only after the commit (§12)."""
    for end in ENDS:
        with _transaction(kit, end) as connection:
            table = kit.store.schedules_within(connection)
            assert table.write_schedules([WriteSchedule(name=end, seen=None, row=schedule_row(end, None))]) == [True]
            assert [row.name for row in table.schedules([end])] == [end]
            assert kit.store.schedule_names() == []
    assert kit.store.schedule_names() == ["COMMIT"]
