"""Idempotent enqueueing: each key creates one task until the key is freed (§7)."""

from collections.abc import Sequence
from typing import Any

from taskmq._model.message import Message
from taskmq._model.queue import Limit
from taskmq.errors import IdempotencyConflict
from taskmq.outcome import Expire
from taskmq.state import TaskState
from tests.stores.scenarios.kit import Kit, needs

DAY = 86400


def _conflict(kit: Kit, messages: Sequence[Message]) -> IdempotencyConflict:
    try:
        kit.enqueue_all(messages)
    except IdempotencyConflict as conflict:
        return conflict
    raise AssertionError("the publish was accepted although its key belongs to a task with different content")


def _is_free(kit: Kit, key: str = "k") -> bool:
    """Return whether a message with this key and new content is accepted."""
    try:
        return not kit.enqueue("probe", key=key, handler="probe")[0].duplicate
    except IdempotencyConflict:
        return False


def enqueue_with_a_known_key_returns_the_first_task(kit: Kit) -> None:
    """Same key, same content: the first task's id, marked as a duplicate, and no second task (§7, §10.7)."""
    (first,) = kit.enqueue("A", key="k", args=[1])
    (second,) = kit.enqueue("B", key="k", args=[1])
    assert (second.id, second.duplicate) == (first.id, True)
    assert kit.claim(9) == ["A"]


def enqueue_with_a_known_key_and_other_content_conflicts(kit: Kit) -> None:
    """Same key, different content: IdempotencyConflict, which names the key and its task; nothing is stored (§7)."""
    kit.enqueue("A", key="k", args=[1])
    conflict = _conflict(kit, [kit.message("B", key="k", args=[2])])
    assert (conflict.key, conflict.task_id) == ("k", kit.id("A"))
    assert kit.claim(9) == ["A"]


def enqueue_compares_everything_that_matters(kit: Kit) -> None:
    """Conflicts name a differing handler, arguments, priority, partition, timing or retention (§7)."""
    kit.enqueue("A", key="k")
    variations: list[tuple[str, dict[str, Any]]] = [
        *(("handler", {"handler": "other"}), ("version", {"version": "2"}), ("arguments", {"args": [0]})),
        *(("priority", {"priority": 1}), ("partition", {"partition": "p"}), ("partition", {"partition": "!p"})),
        ("delay", {"delay": 5}),
        *(("options", {"expires": 5}), ("options", {"deadline": 5}), ("options", {"retention": 5})),
    ]
    for name, other in variations:
        conflict = _conflict(kit, [kit.message("B", key="k", **other)])
        assert (conflict.task_id, conflict.differs) == (kit.id("A"), (name,))


def enqueue_does_not_compare_labels(kit: Kit) -> None:
    """Messages that differ only in headers, tags or timeout are duplicates, in either order or in one batch (§7)."""
    labels: list[dict[str, Any]] = [
        *({}, {"headers": {"traceparent": "1"}}, {"headers": {"traceparent": "2"}, "tags": ("a", "b")}),
        *({"timeout": 5}, {"timeout": 6, "tags": ("a",)}),
    ]
    lives: list[dict[str, Any]] = [{}, {"key_ttl": DAY}, {"key_ttl": 2 * DAY}]
    for options in lives:
        for first in labels:
            key = f"{first} {options}"
            (receipt,) = kit.enqueue("A", key=key, **first, **options)
            duplicates = kit.enqueue_all([kit.message("B", key=key, **other, **options) for other in labels])
            assert [(duplicate.id, duplicate.duplicate) for duplicate in duplicates] == [(receipt.id, True)] * len(
                labels
            )
        batch = [kit.message("A", key=f"batch {options}", **other, **options) for other in labels]
        assert {receipt.id for receipt in kit.enqueue_all(batch)} == {batch[0].id}


def enqueue_names_every_task_whose_content_differs(kit: Kit) -> None:
    """A conflict is detected among duplicates with different headers or tags, and names the existing task (§7)."""
    kit.enqueue("A", key="a", headers={"x": "1"})
    kit.enqueue("B", key="b", headers={"x": "1"})
    batch = [kit.message("C", key="a", headers={"x": "2"}), kit.message("D", key="b", headers={"x": "2"}, priority=1)]
    conflict = _conflict(kit, batch)
    assert (conflict.key, conflict.task_id, conflict.differs) == ("b", kit.id("B"), ("priority",))


def enqueue_compares_what_a_partition_and_a_limit_are_given(kit: Kit) -> None:
    """A partition's weight and max_running are content, but a limit and max_attempts are not (§7)."""
    kit.enqueue("A", key="k", partition="p", weight=2, most=3, limit=Limit("k", 4))
    same: dict[str, Any] = {"partition": "p", "weight": 2, "most": 3, "limit": Limit("k", 4)}
    assert kit.enqueue("B", key="k", **same)[0].duplicate
    for changed in ({"limit": Limit("k", rate="5/s")}, {"limit": None}, {"max_attempts": 9}):
        options: dict[str, Any] = {**same, **changed}
        assert kit.enqueue("B", key="k", **options)[0].duplicate, changed
    for other in ({"weight": 3}, {"weight": None}, {"most": 4}, {"most": None}):
        options = {**same, **other}
        assert _conflict(kit, [kit.message("C", key="k", **options)]).task_id == kit.id("A"), other


def enqueue_takes_defaults_for_absent(kit: Kit) -> None:
    """Passing a default value explicitly is the same content as omitting it (§7)."""
    kit.enqueue("A", key="k")
    explicit = kit.message("B", key="k", priority=0, max_attempts=3, delay=0, tags=(), key_until="retention")
    (receipt,) = kit.enqueue_all([explicit])
    assert (receipt.id, receipt.duplicate) == (kit.id("A"), True)


def enqueue_sent_again_is_stored_once(kit: Kit) -> None:
    """Repeating an enqueue whose response was lost does not create a second task (§7, §10.7)."""
    first, second = kit.message("A"), kit.message("B")
    kit.enqueue_all([first])
    receipts = kit.enqueue_all([first, second])
    assert [(receipt.id, receipt.duplicate) for receipt in receipts] == [(first.id, True), (second.id, False)]
    assert kit.claim(9) == ["A", "B"]


def enqueue_of_one_message_twice_in_a_batch_is_one_task(kit: Kit) -> None:
    """A message that appears twice in a batch is stored once (§10.7)."""
    message = kit.message("A")
    assert [receipt.duplicate for receipt in kit.enqueue_all([message, message])] == [False, True]
    assert kit.claim(9) == ["A"]


def enqueue_sent_again_after_the_end_is_not_run_again(kit: Kit) -> None:
    """Enqueueing a message again after its task has finished does not create a second task (§10.7)."""
    message = kit.message("A")
    kit.enqueue_all([message])
    kit.claim()
    kit.ack("A")
    assert kit.enqueue_all([message])[0].duplicate
    assert (kit.claim(9), kit.state("A")) == ([], TaskState.SUCCEEDED)


def enqueue_keeps_keys_apart_by_queue(kit: Kit) -> None:
    """The same key in two queues is two keys (§7, scope)."""
    kit.enqueue("A", queue="one", key="k", args=[1])
    assert not kit.enqueue("B", queue="two", key="k", args=[2])[0].duplicate
    assert kit.claim(9, "one", "two") == ["A", "B"]


def enqueue_compares_keys_as_bytes(kit: Kit) -> None:
    """Keys are compared as bytes, so case, trailing spaces and Unicode normalization are significant (§8, names)."""
    keys = ["key", "Key", "key ", " key", "k\u00e9y", "ke\u0301y", "кеу", "k%y", "k_y", "k" * 512, "ż" * 256]
    for number, key in enumerate(keys):
        assert not kit.enqueue(f"T{number}", key=key, args=[number])[0].duplicate, repr(key)
    for number, key in enumerate(keys):
        assert kit.enqueue("again", key=key, args=[number])[0].id == kit.id(f"T{number}")


def enqueue_finds_duplicates_inside_one_batch(kit: Kit) -> None:
    """Duplicates inside one batch are found, too (§7)."""
    batch = [kit.message("A", key="k"), kit.message("B"), kit.message("C", key="k")]
    receipts = kit.enqueue_all(batch)
    assert [receipt.duplicate for receipt in receipts] == [False, False, True]
    assert receipts[2].id == kit.id("A")
    assert kit.claim(9) == ["A", "B"]


def enqueue_finds_conflicts_inside_one_batch(kit: Kit) -> None:
    """Two different contents for one key inside one batch conflict; nothing of the batch is stored (§7)."""
    batch = [kit.message("A", key="k", args=[1]), kit.message("B", key="k", args=[2])]
    assert _conflict(kit, batch).key == "k"
    assert kit.claim(9) == []
    assert _is_free(kit)


def enqueue_refuses_the_whole_batch_on_a_conflict(kit: Kit) -> None:
    """A conflict rejects the whole batch, including its new keys (§7)."""
    kit.enqueue("A", key="k", args=[1])
    batch = [kit.message("B"), kit.message("C", key="new"), kit.message("D", key="k", args=[2]), kit.message("E")]
    assert _conflict(kit, batch).task_id == kit.id("A")
    assert kit.states("B", "C", "D", "E") == [None, None, None, None]
    assert _is_free(kit, "new")
    assert kit.claim(9) == ["A", "probe"]


def enqueue_of_a_batch_is_atomic_over_queues(kit: Kit) -> None:
    """A conflict in one queue also rejects the batch's messages for other queues (§7)."""
    kit.enqueue("A", queue="one", key="k", args=[1])
    _conflict(kit, [kit.message("B", "two"), kit.message("C", "one", key="k", args=[2])])
    assert kit.state("B") is None
    assert kit.claim(9, "two") == []


def enqueue_takes_a_batch_of_duplicates_twice(kit: Kit) -> None:
    """Repeating a whole batch changes nothing and returns the original ids (§7)."""
    first = kit.enqueue_all([kit.message(name, key=name) for name in "ABC"])
    duplicates = kit.enqueue_all([kit.message(f"{name}2", key=name) for name in "ABC"])
    assert [receipt.id for receipt in duplicates] == [receipt.id for receipt in first]
    assert all(receipt.duplicate for receipt in duplicates)
    assert kit.claim(9) == ["A", "B", "C"]


def enqueue_keeps_a_key_taken_while_its_task_lives(kit: Kit) -> None:
    """A key stays in use while its task is waiting, running, retrying or retained (§7)."""
    kit.enqueue("A", key="k")
    kit.claim()
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")
    kit.retry("A", delay=5)
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")
    kit.advance(5)
    kit.claim()
    kit.ack("A")
    assert kit.enqueue("B", key="k")[0].id == kit.id("A")
    assert not _is_free(kit)


def enqueue_frees_a_key_with_the_record(kit: Kit) -> None:
    """A key is freed when its task's record is deleted at the end of its retention (§7)."""
    kit.enqueue("A", key="k")
    kit.claim()
    kit.ack("A")
    kit.advance(DAY - 1)
    kit.maintain()
    assert not _is_free(kit)
    kit.advance(1)
    kit.maintain()
    assert _is_free(kit)


def enqueue_frees_a_key_at_once_without_retention(kit: Kit) -> None:
    """Without retention, the record and key are deleted when the task finishes (§7)."""
    kit.enqueue("A", key="k", retention=0)
    kit.claim()
    kit.ack("A")
    assert _is_free(kit)


def enqueue_frees_a_key_after_its_ttl(kit: Kit) -> None:
    """A key is freed ``key_ttl`` after the task was enqueued, regardless of the task's state (§7)."""
    kit.enqueue("A", key="k", key_ttl=60)
    kit.advance(59)
    assert not _is_free(kit)
    kit.advance(1)
    assert _is_free(kit)
    assert kit.state("A") is TaskState.QUEUED


def enqueue_keeps_a_key_for_its_ttl_beyond_the_record(kit: Kit) -> None:
    """With ``key_ttl``, a key can outlive its task's record; a conflict then cannot name the differences (§7)."""
    kit.enqueue("A", key="k", key_ttl=60, retention=0, tags=["a"])
    kit.claim()
    kit.ack("A")
    assert kit.state("A") is None
    kit.maintain()
    kit.advance(59)
    kit.maintain()
    assert kit.enqueue("B", key="k", key_ttl=60, retention=0, headers={"a": "b"})[0].id == kit.id("A")
    conflict = _conflict(kit, [kit.message("C", key="k", priority=1)])
    assert (conflict.differs, "cannot be read" in str(conflict)) == ((), True)
    kit.advance(1)
    assert _is_free(kit)


def enqueue_keeps_the_new_owner_of_a_key_when_the_old_task_ends(kit: Kit) -> None:
    """When a new task reuses a key after its ttl, finishing the old task does not free the key (§7, §10.7)."""
    kit.enqueue("A", key="k", key_ttl=60, args=[1])
    kit.advance(60)
    kit.enqueue("B", key="k", args=[2])
    kit.claim(2)
    kit.ack("A")
    kit.advance(2 * DAY)
    kit.maintain()
    assert kit.enqueue("C", key="k", args=[2])[0].id == kit.id("B")


def enqueue_frees_a_key_until_finished(kit: Kit) -> None:
    """With ``key_until="finished"`` a key is freed when its task ends, not before (§7)."""
    kit.enqueue("A", key="k", key_until="finished")
    kit.claim()
    kit.retry("A")
    assert not _is_free(kit)
    kit.claim()
    kit.ack("A")
    assert kit.state("A") is TaskState.SUCCEEDED
    assert _is_free(kit)


def enqueue_frees_the_key_of_a_purged_task(kit: Kit) -> None:
    """Purging a record frees its key (§7; base.py, purge)."""
    kit.enqueue("A", key="k")
    kit.claim()
    kit.ack("A")
    kit.store.purge([kit.id("A")])
    assert _is_free(kit)


def enqueue_keeps_the_keys_of_tasks_that_did_not_succeed(kit: Kit) -> None:
    """Dead, cancelled and expired tasks that have started keep their keys as long as their records (§7)."""
    kit.enqueue("dead", key="d")
    kit.claim()
    kit.die("dead")
    kit.enqueue("cancelled", key="c")
    kit.enqueue("expired", key="e", expires=1)
    kit.claim(2)
    kit.retry("cancelled", delay=5)
    kit.retry("expired", delay=5)
    kit.cancel("cancelled")
    kit.advance(1)
    kit.maintain()
    assert kit.states("cancelled", "expired") == [TaskState.CANCELLED, TaskState.EXPIRED]
    assert not any(_is_free(kit, key) for key in "dce")
    kit.advance(7 * DAY)
    kit.maintain()
    assert all(_is_free(kit, key) for key in "dce")


def enqueue_frees_the_key_of_a_task_that_expired_unstarted(kit: Kit) -> None:
    """A task that expires before its first start releases its key, even if a worker had claimed it (§7)."""
    kit.enqueue("claimed", key="c", expires=1)
    kit.claim()
    kit.hand_back("claimed")
    kit.enqueue("waiting", key="w", expires=1)
    kit.enqueue("timed", key="t", key_ttl=5, expires=1)
    kit.advance(1)
    kit.maintain()
    assert all(_is_free(kit, key) for key in "cwt")
    kit.advance(5)
    kit.maintain()
    assert not _is_free(kit, "t")


def enqueue_frees_the_key_of_a_task_that_was_cancelled_unstarted(kit: Kit) -> None:
    """A task that is cancelled before its first start releases its key, even if a worker has prefetched it (§7)."""
    kit.enqueue("prefetched", key="p")
    kit.enqueue("interrupted", key="i")
    kit.enqueue("waiting", key="w")
    kit.claim(2)
    for name in ("prefetched", "interrupted", "waiting"):
        kit.cancel(name)
    kit.hand_back("prefetched")
    kit.defer("interrupted", delay=0)
    assert [_is_free(kit, key) for key in "piw"] == [True, False, True]


def enqueue_keeps_the_key_ttl_of_a_task_that_was_cancelled_by_its_id(kit: Kit) -> None:
    """A cancellation by id does not shorten a ``key_ttl``, even if a worker has prefetched the task (§7)."""
    kit.enqueue("prefetched", key="p", key_ttl=5)
    kit.enqueue("waiting", key="w", key_ttl=5)
    kit.enqueue("untimed", key="u")
    kit.enqueue("in bulk", key="b", key_ttl=5)
    kit.claim()
    kit.store.cancel_keeping_keys([kit.info(name).id for name in ("prefetched", "waiting", "untimed")])
    kit.cancel("in bulk")
    kit.hand_back("prefetched")
    assert [_is_free(kit, key) for key in "pwub"] == [False, False, True, True]
    kit.advance(5)
    kit.maintain()
    assert all(_is_free(kit, key) for key in "pw")


@needs("complete")
def kept_key_is_not_freed_afterwards(kit: Kit) -> None:
    """``free_key`` leaves the key of a task that ``keep_keys`` has marked, such as a workflow's root (§7)."""
    kit.enqueue("root", key="r", key_ttl=5)
    kit.store.keep_keys([kit.info("root").id])
    kit.cancel("root")
    kit.store.free_key(kit.info("root").id)
    assert not _is_free(kit, "r")


def expire_ends_a_claimed_task_as_if_it_had_never_been_claimed(kit: Kit) -> None:
    """The outcome ``Expire`` ends a task as EXPIRED, and releases its key (§2, §7)."""
    kit.enqueue("late", key="k")
    assert kit.settle_all([(name, Expire()) for name in kit.claim()]) == [True]
    assert (kit.state("late"), _is_free(kit, "k")) == (TaskState.EXPIRED, True)


def expire_uses_no_attempt_and_lets_the_order_continue(kit: Kit) -> None:
    """The outcome ``Expire`` does not hold the task's order, unlike a failure (§2, §6)."""
    kit.enqueue("late", "next", partition="!van")
    assert kit.claim() == ["late"]
    assert kit.settle_all([("late", Expire())]) == [True]
    assert (kit.info("late").attempt, kit.claim()) == (0, ["next"])


def enqueue_of_a_duplicate_changes_nothing(kit: Kit) -> None:
    """A duplicate changes neither the position nor the timestamps of the original task (§7)."""
    kit.enqueue("A", key="k", delay=10)
    kit.enqueue("B", delay=10)
    before = kit.info("A")
    kit.advance(5)
    kit.enqueue("A2", key="k", delay=10)
    assert kit.store.get([before.id]) == [before]
    kit.advance(5)
    assert kit.claim(9) == ["A", "B"]
