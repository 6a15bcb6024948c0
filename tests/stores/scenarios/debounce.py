"""Debounced tasks, and keys that are released when their task is claimed (§7)."""

from typing import Any

import pytest

from taskmq._model.debounce import for_store
from taskmq._model.message import Debouncing, Message
from taskmq._model.queue import Limit
from taskmq._stores.base import Receipt
from taskmq.errors import IdempotencyConflict, QueueFull
from taskmq.state import TaskState
from tests.stores.scenarios.kit import LEASE, Kit, needs, us


def _message(
    kit: Kit, name: str, debounce: str = "k", wait: float = 5, max_wait: float = 60, **options: Any
) -> Message:
    """Build a debounced message whose argument is its name."""
    return for_store(kit.message(name, args=[name], debounce=Debouncing(debounce, us(wait), us(max_wait)), **options))


def _call(kit: Kit, name: str, debounce: str = "k", **options: Any) -> Receipt:
    return kit.enqueue_all([_message(kit, name, debounce, **options)])[0]


def _claim_first(kit: Kit) -> None:
    _call(kit, "A")
    kit.clock.advance(5)
    assert kit.claim(1) == ["A"]


@needs("fairness")
def debounce_runs_once_with_the_latest_arguments(kit: Kit) -> None:
    """Calls with one key become one task, which has the first call's id and the last call's arguments (§7)."""
    receipts = [_call(kit, name) for name in "ABC"]
    assert receipts == [Receipt(kit.id("A"), duplicate) for duplicate in (False, True, True)]
    info = kit.info("A")
    assert (info.state, info.args, info.debounce, info.key) == (TaskState.SCHEDULED, ["C"], "k", None)
    assert kit.stats().scheduled == 1
    kit.clock.advance(5)
    assert kit.work_off() == ["A"]
    assert b'"C"' in kit.delivery("A").body
    assert kit.find() == ["A"]


@needs("fairness")
def debounce_waits_after_the_latest_call(kit: Kit) -> None:
    """Each call postpones the task, even if it was already due (§7)."""
    _call(kit, "A")
    for name, pause in (("B", 4), ("C", 7)):
        kit.clock.advance(pause)
        _call(kit, name)
    kit.clock.advance(4.9)
    assert kit.claim(1) == []
    kit.clock.advance(0.1)
    assert kit.claim(2) == ["A"]


@needs("fairness")
def debounce_is_due_at_max_wait(kit: Kit) -> None:
    """Calls do not postpone the task beyond ``max_wait`` after the first (§7)."""
    for name in "ABC":
        _call(kit, name, max_wait=12)
        assert kit.claim(1) == []
        kit.clock.advance(4)
    assert kit.claim(1) == ["A"]


@needs("fairness")
def debounce_keeps_the_position_after_max_wait(kit: Kit) -> None:
    """After ``max_wait``, a call replaces the arguments and does not move the task behind others (§7)."""
    _call(kit, "A", max_wait=5)
    kit.clock.advance(6)
    kit.enqueue("other", partition="!other")
    _call(kit, "B", max_wait=5)
    assert kit.claim(2) == ["A", "other"]
    assert b'"B"' in kit.delivery("A").body


@needs("fairness")
def debounce_during_a_run_creates_one_later_task(kit: Kit) -> None:
    """Calls during a run collapse into one more task, which starts after the running one (§7)."""
    _claim_first(kit)
    assert [_call(kit, name) for name in "BC"] == [Receipt(kit.id("B"), False), Receipt(kit.id("B"), True)]
    kit.clock.advance(5)
    assert kit.claim(1) == []
    kit.ack("A")
    assert _call(kit, "D").id == kit.id("B")  # the end of A has not released the key of B
    kit.clock.advance(5)
    assert kit.work_off() == ["B"]
    assert (kit.info("A").args, kit.info("B").args) == (["A"], ["D"])


@needs("fairness")
def debounce_waits_for_a_retrying_task(kit: Kit) -> None:
    """A retrying task counts as running, and a later call cannot overtake it with a higher priority (§7)."""
    _claim_first(kit)
    kit.retry("A", delay=20)
    assert not _call(kit, "B", priority=9).duplicate
    assert kit.info("B").priority == kit.info("A").priority
    kit.clock.advance(10)
    assert kit.claim(1) == []
    kit.clock.advance(10)
    assert kit.work_off() == ["A", "B"]


@needs("fairness")
def debounce_waits_for_the_task_of_a_dead_worker(kit: Kit) -> None:
    """A task whose lease has expired runs again before the next task of its key (§7)."""
    _claim_first(kit)
    _call(kit, "B")
    kit.clock.advance(LEASE + 1)
    assert kit.work_off() == ["A", "B"]


@needs("fairness")
def debounce_starts_over_after_its_task_has_finished(kit: Kit) -> None:
    """After the key's task has finished or was cancelled, the next call creates a new task (§7)."""
    _claim_first(kit)
    kit.ack("A")
    assert not _call(kit, "B").duplicate
    kit.cancel("B")
    assert not _call(kit, "C", priority=3).duplicate
    assert kit.info("C").priority == 3


@needs("fairness")
def debounce_keys_are_separate(kit: Kit) -> None:
    """A debounce key belongs to one queue and handler, and is not an idempotency key (§7)."""
    kit.enqueue("keyed", key="k")
    receipts = [_call(kit, "A"), _call(kit, "B", "j"), _call(kit, "C", handler="other"), _call(kit, "D", queue="r")]
    assert not any(receipt.duplicate for receipt in receipts)


@needs("fairness")
def debounce_collapses_the_calls_of_one_batch(kit: Kit) -> None:
    """Calls in one batch collapse with each other and with a stored task (§7)."""
    _call(kit, "A")
    batch = [_message(kit, "B"), _message(kit, "X", "j"), kit.message("plain"), _message(kit, "Y", "j")]
    receipts = kit.enqueue_all([*batch, _message(kit, "C")])
    assert [kit.name(receipt.id) for receipt in receipts] == ["A", "X", "plain", "X", "A"]
    assert (kit.info("A").args, kit.info("X").args) == (["C"], ["Y"])


@needs("fairness")
def debounce_sent_again_keeps_later_arguments(kit: Kit) -> None:
    """The first call, sent again after a lost response, does not undo a later one (§7)."""
    first = _message(kit, "A")
    kit.enqueue_all([first])
    _call(kit, "B")
    assert kit.enqueue_all([first]) == [Receipt(first.id, True)]
    assert kit.info("A").args == ["B"]


@needs("fairness")
def debounce_needs_no_room_to_replace(kit: Kit) -> None:
    """A full queue accepts a call that creates no task, and a rejected batch replaces nothing (§7, §8)."""
    kit.configure(max_queued=1)
    _call(kit, "A")
    _call(kit, "B")
    with pytest.raises(QueueFull):
        kit.enqueue_all([_message(kit, "C"), _message(kit, "X", "j")])
    assert kit.info("A").args == ["B"]


@needs("fairness")
def debounce_replaces_a_parked_task(kit: Kit) -> None:
    """A task that waits for a slot of its limit has not started, so a call replaces it (§7, §8)."""
    limit = Limit("one", 1)
    kit.enqueue("running", limit=limit)
    _call(kit, "A", limit=limit)
    kit.claim(1)
    kit.clock.advance(5)
    assert kit.claim(1) == []
    assert _call(kit, "B", limit=limit).duplicate
    assert kit.limit("one") == (1, 0)
    kit.ack("running")
    kit.clock.advance(5)
    assert kit.work_off() == ["A"]


@needs("fairness")
def key_until_started_is_held_while_the_task_waits(kit: Kit) -> None:
    """Until the task is claimed, its key works like any other (§7)."""
    kit.enqueue("A", key="k", key_until="started")
    assert kit.enqueue("B", key="k", key_until="started") == [Receipt(kit.id("A"), True)]
    with pytest.raises(IdempotencyConflict):
        kit.enqueue("C", key="k", key_until="started", args=[1])


@needs("fairness")
def key_until_started_is_released_by_the_claim(kit: Kit) -> None:
    """After the claim the key is free, and the first task's end does not release it again (§7)."""
    kit.enqueue("A", key="k", key_until="started")
    kit.claim(1)
    assert kit.enqueue("B", "C", key="k") == [Receipt(kit.id("B"), False), Receipt(kit.id("B"), True)]
    kit.ack("A")
    assert kit.enqueue("D", key="k") == [Receipt(kit.id("B"), True)]


@needs("fairness")
def key_until_started_is_free_after_a_replay(kit: Kit) -> None:
    """A replayed task has started before, so it does not absorb a new call (§7)."""
    kit.enqueue("A", key="k", key_until="started")
    kit.claim(1)
    kit.die("A")
    kit.replay("A")
    kit.claim(1)
    assert kit.enqueue("B", key="k", key_until="started") == [Receipt(kit.id("B"), False)]


@needs("fairness")
def key_until_started_respects_a_permanent_key(kit: Kit) -> None:
    """A key that lives as long as its task's record is not released by a claim (§7)."""
    kit.enqueue("A", key="k")
    kit.claim(1)
    assert kit.enqueue("B", key="k", key_until="started") == [Receipt(kit.id("A"), True)]
