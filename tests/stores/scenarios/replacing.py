"""Replacing and cancelling tasks by their keys (§7). The protocol is private, so other stores skip these scenarios."""

from typing import Any

import pytest
from msgspec.structs import replace

from taskmq._model import envelope
from taskmq._model.durations import Moment
from taskmq._model.message import Message
from taskmq._model.queue import Limit
from taskmq._stores.base import Receipt, Store
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, us


def _store(kit: Kit) -> Store:
    return kit.store


def _message(kit: Kit, name: str, key: str = "k", **options: Any) -> Message:
    message = kit.message(name, key=key, **options)
    return replace(message, body=envelope.encode(replace(envelope.decode(message.body), has_cancel_intent=True)))


def _call(kit: Kit, name: str, key: str = "k", **options: Any) -> Receipt:
    return _store(kit).replace_tasks([_message(kit, name, key, **options)]).receipts[0]


def _holders(kit: Kit) -> list[str]:
    return [kit.name(holder.task_id) for holder in _store(kit).holders_in_all_queues("k")]


def replace_cancels_a_waiting_task_in_any_state(kit: Kit) -> None:
    """A retrying, parked, due or delayed task is cancelled, and only its replacement runs (§7)."""
    _call(kit, "retrying", "retrying")
    kit.enqueue("running", limit=Limit("slot", 1))
    _call(kit, "parked", "parked", limit=Limit("slot", 1))
    assert kit.claim(3) == ["retrying", "running"]
    kit.retry("retrying", 5)
    _call(kit, "due", "due", partition="customer")
    _call(kit, "delayed", "delayed", delay=5)
    names = ["retrying", "parked", "due", "delayed"]
    result = _store(kit).replace_tasks([_message(kit, f"new-{name}", name) for name in names])
    assert result.cancelled_ids == [kit.id("retrying")]  # only a task that has run can have children
    assert kit.states(*names) == [TaskState.CANCELLED] * 4
    kit.ack("running")
    kit.clock.advance(5)
    assert kit.work_off() == [f"new-{name}" for name in names]


def replace_asks_a_running_task_to_stop(kit: Kit) -> None:
    """The old task is not retried, and the new one may overlap it (§7)."""
    _call(kit, "A")
    assert kit.claim(1) == ["A"]
    _call(kit, "B")
    assert kit.info("A").cancel_requested
    assert kit.claim(1) == ["B"]
    kit.retry("A")
    assert kit.states("A", "B") == [TaskState.CANCELLED, TaskState.RUNNING]


def replace_joins_the_end_of_its_order(kit: Kit) -> None:
    """The new task does not get the old one's position (§7)."""
    _call(kit, "A", partition="!order")
    kit.enqueue("B", partition="!order")
    _call(kit, "C", partition="!order")
    assert kit.work_off() == ["B", "C"]


def replace_keeps_the_key_when_the_old_record_goes(kit: Kit) -> None:
    """Neither the retry nor the deletion of a replaced task affects the key (§7)."""
    _call(kit, "A")
    assert kit.claim(1) == ["A"]
    kit.die("A")
    _call(kit, "B", delay=5)
    assert kit.replay("A") == [True]
    assert kit.work_off() == ["A"]
    assert kit.store.purge([kit.id("A")]) == 1
    assert _holders(kit) == ["B"]


def replace_repeats_no_task_with_the_same_time(kit: Kit) -> None:
    """The same content at the same absolute time is a duplicate, unless the task was cancelled (§7)."""
    run_after = Moment(kit.clock.now() + us(5), relative=False)
    _call(kit, "A", run_after=run_after)
    assert _call(kit, "B", run_after=run_after, headers={"trace": "2"}) == Receipt(kit.id("A"), True)
    assert _store(kit).cancel_key("k", "q", []) == [kit.id("A")]
    assert _call(kit, "C", run_after=run_after) == Receipt(kit.id("C"), False)
    kit.clock.advance(5)
    assert kit.work_off() == ["C"]
    assert _call(kit, "D", run_after=run_after) == Receipt(kit.id("C"), True)
    assert [_call(kit, name, delay=5).duplicate for name in "EF"] == [False, False]


def replace_sent_again_keeps_the_later_task(kit: Kit) -> None:
    """A call that is resent after a lost response does not replace a later one (§7)."""
    first = _message(kit, "A")
    _store(kit).replace_tasks([first])
    _call(kit, "B")
    assert _store(kit).replace_tasks([first]) == ([Receipt(kit.id("A"), True)], [])
    assert kit.work_off() == ["B"]


def replace_changes_nothing_if_it_is_rejected(kit: Kit) -> None:
    """An ordinary key, a conflict of another message and a full queue each leave the old task and its key (§7)."""
    _call(kit, "A")
    kit.enqueue("invoice", key="invoice")
    for other in (_message(kit, "C", "invoice"), kit.message("D", key="invoice", args=[1])):
        with pytest.raises(IdempotencyConflict):
            _store(kit).replace_tasks([_message(kit, f"with-{kit.name(other.id)}"), other])
    with pytest.raises(IdempotencyConflict, match="without replace=True"):
        _store(kit).cancel_key("invoice", "q", [])
    kit.configure(max_queued=2)
    with pytest.raises(QueueFull):
        _call(kit, "E")
    assert _holders(kit) == ["A"]
    assert kit.work_off() == ["A", "invoice"]


def cancel_key_covers_the_other_queues_of_its_handler(kit: Kit) -> None:
    """A task of another handler in another queue is unaffected, and a cancelled task keeps its key (§7)."""
    _call(kit, "A")
    _call(kit, "B", queue="r")
    _call(kit, "C", queue="s", handler="other")
    assert _store(kit).cancel_key("k", "q", ["handler"]) == [kit.id("A"), kit.id("B")]
    assert _store(kit).cancel_key("k", "q", ["handler"]) == _store(kit).cancel_key("unknown", "q", ["handler"]) == []
    assert _holders(kit) == ["A", "B", "C"]
    assert kit.work_off("q", "r", "s") == ["C"]


def replace_ends_the_hold_of_a_failed_task(kit: Kit) -> None:
    """The replacement of a failed task that holds its order runs, as does the order after ``end_holds`` (§7)."""
    kit.configure(on_dead="hold")
    _call(kit, "replaced", partition="!a")
    kit.enqueue("failed", "behind", partition="!b")
    assert kit.claim_one_by_one(2) == ["replaced", "failed"]
    kit.die("replaced")
    kit.die("failed")
    _call(kit, "new", partition="!a")
    assert kit.work_off() == ["new"]
    kit.store.end_holds([kit.id(name) for name in ("failed", "behind", "new")])
    assert kit.work_off() == ["behind"]
    assert kit.states("replaced", "failed") == [TaskState.FAILED] * 2


def key_holders_are_read_by_queue_and_key(kit: Kit) -> None:
    """Each taken key has a holder, which says whether its task may be replaced and outlives its record (§7)."""
    kit.enqueue("deleted", key="deleted", key_ttl=60, retention=0)
    kit.work_off()
    kit.maintain()
    _call(kit, "replaceable")
    kit.enqueue("ordinary", queue="r", key="k")
    holders = kit.store.key_holders([("q", "deleted"), ("q", "free"), ("q", "k"), ("r", "k"), ("unknown", "k")])
    assert {kit.name(holder.task_id): (holder.is_replaceable, holder.is_unfinished) for holder in holders} == {
        "deleted": (False, False),
        "replaceable": (True, True),
        "ordinary": (False, True),
    }


def freed_key_can_be_taken_again(kit: Kit) -> None:
    """``free_key`` releases the key of a finished task, and not that of the key's next holder (§7)."""
    kit.enqueue("A", key="k")
    kit.work_off()
    kit.store.free_key(kit.id("A"))
    assert kit.enqueue("B", key="k") == [Receipt(kit.id("B"), False)]
    kit.store.free_key(kit.id("A"))
    assert _holders(kit) == ["B"]
