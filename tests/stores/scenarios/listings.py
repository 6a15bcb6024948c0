"""Index-ordered listings of tasks and partitions, and stored samples (base.py, line, partitions, keep_sample)."""

import pytest

from taskmq._model.queue import Limit
from taskmq._stores.base import Line
from taskmq.errors import InvalidArgument
from taskmq.state import TaskState
from tests.stores.scenarios.kit import SECOND, Kit, names

QUEUED, RUNNING, FAILED = TaskState.QUEUED, TaskState.RUNNING, TaskState.FAILED


def _list_names(kit: Kit, state: TaskState = QUEUED, **conditions: object) -> list[str]:
    """Return the names of all tasks in a listing, in order, by reading every page."""
    task_names: list[str] = []
    after = None
    while True:
        params = Line(queue="q", state=state, after=after, **conditions)  # type: ignore[arg-type]
        listed = kit.store.line(params)
        assert len(listed.tasks) <= params.limit
        assert all(task.state is state for task in listed.tasks)
        task_names += [kit.name(task.id) for task in listed.tasks]
        if listed.cursor is None:
            return task_names
        assert listed.cursor != after, "the cursor did not advance"
        after = listed.cursor


def _fill(kit: Kit) -> None:
    """Enqueue tasks for two handlers and several partitions, at two priorities."""
    kit.enqueue("a1", "b1", partition="a")
    kit.enqueue("plain1", "plain2")
    kit.enqueue("c1", "c2", partition="!c", weight=3)
    kit.enqueue("other", handler="other")
    kit.enqueue("urgent", priority=5, partition="d")
    kit.enqueue("d2", partition="d")
    kit.enqueue("plain3", priority=5)


def line_shows_what_claims_take(kit: Kit) -> None:
    """QUEUED tasks are listed in claim order, each partition by its head, for any page size (base.py, Line)."""
    _fill(kit)
    kit.claim(2)  # advance the turns and leave one partition claimed
    for limit in (1, 3, 50):
        listed = _list_names(kit, limit=limit)
        assert sorted(listed) == ["a1", "c1", "d2", "other", "plain1", "plain2"], f"in pages of {limit}"
    claimed_names = [name for _ in range(9) for name in kit.claim(1)]
    assert [name for name in claimed_names if name in listed] == listed


def line_of_an_aging_queue_is_one(kit: Kit) -> None:
    """An aging queue lists partitioned and unpartitioned tasks together, by the aging key (base.py, Line)."""
    kit.configure(order="aging", aging_step=30)
    kit.enqueue("first", partition="x")
    kit.advance(10)
    kit.enqueue("third", "fourth")
    kit.enqueue("second", priority=1, partition="!y")
    kit.advance(10)
    kit.enqueue("last")
    expected_names = ["second", "first", "third", "fourth", "last"]
    assert _list_names(kit, limit=2) == expected_names
    assert [name for _ in expected_names for name in kit.claim(1)] == expected_names


def line_ends_with_what_has_fallen_due(kit: Kit) -> None:
    """Due tasks and unblocked partitions that no claim has promoted yet are listed last (base.py, Line)."""
    kit.enqueue("retried", "behind", partition="!x", max_attempts=9)
    kit.claim(1)
    kit.retry("retried", delay=5)
    kit.enqueue("later", "later too", priority=9, delay=10)
    kit.enqueue("now")
    assert _list_names(kit) == ["now"]
    assert _list_names(kit, TaskState.SCHEDULED) == ["later", "later too"]
    kit.advance(10)
    assert _list_names(kit, limit=1) == ["now", "retried", "later", "later too"]
    assert _list_names(kit, TaskState.SCHEDULED) == _list_names(kit, TaskState.RETRYING) == []
    assert kit.claim(9)[:2] == ["later", "later too"]


def line_of_a_partition_is_whole(kit: Kit) -> None:
    """With ``partition``, all its QUEUED tasks are listed, even if it is stopped (base.py, Line)."""
    kit.enqueue(*names("a", 4), partition="!a")
    kit.enqueue("b", partition="b")
    kit.enqueue("urgent", partition="!a", priority=1)
    kit.store.pause_partition("q", "!a", True)
    assert _list_names(kit, partition="!a", limit=2) == ["urgent", *names("a", 4)]
    assert _list_names(kit) == ["b"]
    assert _list_names(kit, partition="missing") == []


def line_keeps_each_state_in_its_order(kit: Kit) -> None:
    """Other states are listed by earliest due time, earliest lease expiry or latest failure (base.py, Line)."""
    for name, delay in (("late", 60), ("soon", 30), ("soon too", 30)):
        kit.enqueue(name, delay=delay)
    kit.enqueue("runs long", "retried", "runs", "dead", "died later", priority=1, max_attempts=9)
    kit.enqueue("blocks", partition="!x", priority=1, max_attempts=9)
    assert kit.claim(1, lease=600) == ["runs long"]
    kit.claim(5, lease=300)
    kit.retry("retried", delay=20)
    kit.retry("blocks", delay=10)
    kit.die("dead")
    kit.advance(1)
    kit.die("died later")
    for state, expected_names in (
        (TaskState.SCHEDULED, ["soon", "soon too", "late"]),
        (TaskState.RETRYING, ["blocks", "retried"]),
        (RUNNING, ["runs", "runs long"]),
        (FAILED, ["died later", "dead"]),
    ):
        assert _list_names(kit, state, limit=1) == expected_names
        assert _list_names(kit, state, limit=1, backwards=True) == expected_names[::-1]


def line_looks_at_no_more_than_it_may(kit: Kit) -> None:
    """A page ends after scanning ``look`` records, and the next page continues from there (base.py, Line)."""
    kit.enqueue(*names("a", 7), handler="a")
    kit.enqueue("b", handler="b", partition="x")
    kit.enqueue(*names("later", 5), delay=5)
    kit.enqueue("rare", handler="rare", delay=5)
    first = kit.store.line(Line(queue="q", state=TaskState.SCHEDULED, handler="rare", look=2))
    assert (first.tasks, first.cursor is None) == ([], False)
    assert _list_names(kit, TaskState.SCHEDULED, handler="rare", look=2, limit=1) == ["rare"]
    assert _list_names(kit, handler="b", look=3) == ["b"]
    assert _list_names(kit, handler="a", look=3, limit=2) == names("a", 7)


def line_is_brief_if_it_is_wanted(kit: Kit) -> None:
    """``brief`` omits potentially large fields and keeps those that explain the task's state (base.py, Line)."""
    kit.enqueue("A", args=["x" * 1000], headers={"h": "v"})
    kit.claim()
    kit.die("A", error="E: gone")
    kit.enqueue("B", args=[1])
    (waits,) = kit.store.line(Line(queue="q", state=QUEUED, brief=True)).tasks
    assert (waits.args, waits.error) == ([], None)
    for brief in (False, True):
        (task,) = kit.store.line(Line(queue="q", state=FAILED, brief=brief)).tasks
        assert (task.handler, task.reason, task.error, task.finished_at) == ("handler", "failed", "E: gone", kit.now)
        assert (task.args, task.headers, len(task.attempts)) == (
            ([], {}, 0) if brief else (["x" * 1000], {"h": "v"}, 1)
        )


def line_refuses_what_is_no_cursor(kit: Kit) -> None:
    """An invalid cursor or one from another listing is rejected; an unknown queue is empty (base.py)."""
    kit.enqueue("A", "B")
    for state, cursor in ((QUEUED, "x"), (FAILED, "[1]"), (TaskState.SCHEDULED, "{}")):
        with pytest.raises(InvalidArgument, match="is not a valid cursor for this listing"):
            kit.store.line(Line(queue="q", state=state, after=cursor))
    with pytest.raises(InvalidArgument, match="is not a valid cursor for this listing"):
        kit.store.partitions("q", by="turn", after="x")
    assert [kit.store.line(Line(queue="missing", state=state)).tasks for state in (QUEUED, FAILED)] == [[], []]


def partitions_come_in_pages(kit: Kit) -> None:
    """Pages of partitions, stopped or not, are ordered by code and resume after the last code (base.py, partitions)."""
    for code in ("b", "!a", "c", "ä", "Z"):
        kit.enqueue(code, partition=code)
    kit.store.pause_partition("q", "c", True)
    kit.store.pause_partition("q", "!a", True)
    expected_codes = ["!a", "Z", "b", "c", "ä"]
    for at in range(5):
        after = expected_codes[at - 1] if at else None
        assert [info.code for info in kit.store.partitions("q", limit=2, after=after)] == expected_codes[at : at + 2]
    assert [info.code for info in kit.store.partitions("q", limit=1, stopped=True)] == ["!a"]
    assert [info.code for info in kit.store.partitions("q", limit=9, stopped=True, after="!a")] == ["c"]


def partitions_come_in_turn(kit: Kit) -> None:
    """``by="turn"`` lists the claimable partitions in the order of their turns (base.py, partitions)."""
    kit.enqueue("x1", "x2", partition="x")
    kit.enqueue("busy", "next", partition="!busy")
    kit.enqueue("a1", partition="a")
    kit.enqueue("urgent", partition="z", priority=3)
    kit.store.pause_partition("q", "paused", True)
    assert kit.claim(3) == ["urgent", "x1", "busy"]
    codes: list[str] = []
    after = None
    while page := kit.store.partitions("q", by="turn", limit=1, after=after):
        codes += [info.code for info in page]
        after = page[-1].turn
    assert codes == ["a", "x"]
    assert kit.claim(2) == ["a1", "x2"]


def partitions_show_their_heads(kit: Kit) -> None:
    """``head`` is the task that blocks the others; ``since`` is when it was due or failed (base.py, PartitionInfo)."""
    kit.configure(on_dead="hold")
    began = kit.now
    kit.enqueue("dead", "behind", partition="!held")
    kit.enqueue("runs", "next", partition="!runs")
    kit.enqueue("retried", "after", partition="!blocked", max_attempts=9)
    kit.enqueue("taken", "waits", partition="parallel")
    kit.enqueue("slot", limit=Limit("k", 1))
    kit.advance(2)
    kit.claim(5)
    kit.die("dead")
    kit.retry("retried", delay=60)
    kit.enqueue("parked", "last", partition="!parked", limit=Limit("k", 1))
    kit.claim(9)
    kit.enqueue("urgent", partition="!runs", priority=9)
    partitions = kit.store.partitions("q", limit=9)
    heads = {info.code: (info.head and kit.name(info.head), info.since) for info in partitions}
    assert heads == {
        "!blocked": ("retried", began),
        "!held": ("dead", began + 2 * SECOND),
        "!parked": ("parked", began + 2 * SECOND),
        "!runs": ("runs", began),
        "parallel": (None, None),
    }
    kit.store.pause_partition("q", "empty", True)
    assert [(info.head, info.since) for info in kit.store.partitions("q", ["empty"])] == [(None, None)]


def samples_replace_one_another(kit: Kit) -> None:
    """A slot holds the last sample stored in it, and a flush clears it (base.py, keep_sample)."""
    kit.store.keep_sample(7, "old")
    kit.store.keep_sample(7, 'new ä "')
    kit.store.keep_sample(9_999, "")
    kit.elsewhere().keep_sample(8, "another's")
    assert kit.store.samples([9_999, 7, 8]) == ["", 'new ä "', None]
    with pytest.raises(InvalidArgument, match="slot 10000"):
        kit.store.keep_sample(10_000, "x")
    kit.store.flush()
    assert kit.store.samples([7]) == [None]
