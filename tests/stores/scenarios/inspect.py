"""Inspecting a store with get, find, stats and partitions (base.py, Inspect)."""

from taskmq._stores.base import Find
from taskmq.state import TaskState
from tests.stores.scenarios.kit import SECOND, Kit, names, needs


def get_answers_in_order_and_for_the_unknown(kit: Kit) -> None:
    """``get`` returns one result per id, in order, with None for unknown ids (base.py)."""
    kit.enqueue("A", "B")
    kit.message("unknown")
    infos = kit.store.get([kit.id(name) for name in ("B", "unknown", "A", "B")])
    assert [info and kit.name(info.id) for info in infos] == ["B", None, "A", "B"]
    assert kit.store.get([]) == []


def get_shows_the_life_of_a_task(kit: Kit) -> None:
    """``get`` shows each state in turn: SCHEDULED, QUEUED, RUNNING, RETRYING, SUCCEEDED (§2)."""
    seen = []
    kit.enqueue("A", delay=5)
    seen.append(kit.state("A"))
    kit.advance(5)
    seen.append(kit.state("A"))
    kit.claim()
    seen.append(kit.state("A"))
    kit.retry("A", delay=5)
    seen.append(kit.state("A"))
    kit.advance(5)
    seen.append(kit.state("A"))
    kit.claim()
    kit.ack("A")
    seen.append(kit.state("A"))
    assert seen == ["SCHEDULED", "QUEUED", "RUNNING", "RETRYING", "QUEUED", "SUCCEEDED"]


def find_lists_the_newest_first(kit: Kit) -> None:
    """``find`` lists waiting, running and finished tasks from all queues, newest first (base.py)."""
    kit.enqueue("A", "B", "C")
    kit.enqueue("D", queue="other", delay=60)
    kit.claim(2)
    kit.ack("B")
    assert kit.find() == ["D", "C", "B", "A"]


def find_filters_by_every_condition(kit: Kit) -> None:
    """``find`` filters by queue, states, handler, partition and tag, and all filters must match (base.py)."""
    kit.enqueue("A", queue="one", handler="h1", partition="!x", tags=("red", "blue"))
    kit.enqueue("B", queue="one", handler="h2", partition="x", tags=("blue",))
    kit.enqueue("C", queue="two", handler="h1", tags=("reddish",))
    kit.enqueue("D", queue="two", handler="h1", delay=60)
    assert kit.find(queue="one") == ["B", "A"]
    assert kit.find(handler="h1") == ["D", "C", "A"]
    assert kit.find(partition="x") == ["B"]
    assert kit.find(partition="!x") == ["A"]
    assert kit.find(tag="red") == ["A"]
    assert kit.find(tag="blue") == ["B", "A"]
    assert kit.find(states=[TaskState.SCHEDULED]) == ["D"]
    assert kit.find(queue="two", handler="h1", states=[TaskState.QUEUED]) == ["C"]
    assert kit.find(queue="missing") == []


def find_filters_by_each_state(kit: Kit) -> None:
    """``find`` filters by any single state, and by several states together (base.py)."""
    kit.enqueue("SUCCEEDED", "FAILED", "RETRYING", "RUNNING")
    kit.claim(4)
    kit.ack("SUCCEEDED")
    kit.die("FAILED")
    kit.retry("RETRYING", delay=60)
    kit.enqueue("EXPIRED", expires=1)
    kit.advance(1)
    kit.maintain()
    kit.enqueue("CANCELLED", "QUEUED")
    kit.cancel("CANCELLED")
    kit.enqueue("SCHEDULED", delay=60)
    for state in set(TaskState) - {TaskState.WAITING}:  # only workflow steps can be WAITING
        assert kit.find(states=[state]) == [state.value]
    assert kit.find(states=[TaskState.FAILED, TaskState.RUNNING]) == ["RUNNING", "FAILED"]


def find_pages_through_everything(kit: Kit) -> None:
    """Cursor pagination has no gaps or duplicates, even if tasks finish or arrive between pages (base.py)."""
    kit.enqueue(*names("T", 25))
    seen: list[str] = []
    after: str | None = None
    for _ in range(9):
        page = kit.store.find(Find(queue="q", limit=10, after=after))
        seen += [kit.name(info.id) for info in page.tasks]
        after = page.cursor
        if after is None:
            break
        assert len(page.tasks) == 10
        kit.enqueue(f"new {len(seen)}")
        (name,) = kit.claim()
        kit.ack(name)
    assert seen == names("T", 25)[::-1]


def find_ends_a_full_last_page(kit: Kit) -> None:
    """An exactly full last page has no cursor (base.py, Found)."""
    kit.enqueue(*names("T", 10))
    page = kit.store.find(Find(limit=10))
    assert (len(page.tasks), page.cursor) == (10, None)


def find_goes_on_behind_a_short_page(kit: Kit) -> None:
    """With ``look``, a page may be short, and its cursor leads to the remaining tasks (base.py, Find)."""
    kit.enqueue("dead", "done", "rare", handler="rare")
    kit.enqueue(*names("T", 7))
    kit.enqueue("last", handler="rare")
    kit.claim(2)
    kit.ack("done")
    kit.die("dead")
    for expected_names, conditions in (
        (["last", "rare", "done", "dead"], {"handler": "rare"}),
        (["dead"], {"queue": "q", "states": [TaskState.FAILED]}),
    ):
        seen: list[str] = []
        page = kit.store.find(Find(look=2, **conditions))
        while page.cursor is not None:
            seen += [kit.name(info.id) for info in page.tasks]
            page = kit.store.find(Find(look=2, after=page.cursor, **conditions))
        assert [*seen, *(kit.name(info.id) for info in page.tasks)] == expected_names


def stats_count_by_state_and_priority(kit: Kit) -> None:
    """A queue's counts by state and priority match its tasks (base.py, QueueStats)."""
    kit.enqueue("a", "b", "c", "d", priority=5)
    kit.claim(4)
    kit.ack("a")
    kit.die("b")
    kit.retry("c", delay=60)
    kit.enqueue("e", "f", "g", priority=2)
    kit.enqueue("h", priority=9)
    kit.enqueue("i", "j", delay=60)
    stats = kit.stats()
    counts = (stats.scheduled, stats.ready, stats.running, stats.retrying, stats.dead)
    assert counts == (2, 4, 1, 1, 1)
    assert dict(stats.by_priority) == {9: 1, 2: 3}


def stats_show_time_and_not_promoters(kit: Kit) -> None:
    """A due task counts as ready even if it has not been promoted (§4)."""
    kit.enqueue("A", delay=10)
    kit.advance(10)
    assert (kit.stats().scheduled, kit.stats().ready) == (0, 1)


def stats_measure_the_oldest_ready_task(kit: Kit) -> None:
    """The oldest ready task's age counts from when it became due, and is None if no task is ready (base.py)."""
    kit.enqueue("A", delay=10)
    assert kit.stats().oldest_ready_age is None
    kit.advance(12)
    kit.enqueue("B", priority=9)
    assert kit.stats().oldest_ready_age == 2 * SECOND
    kit.claim(2)
    assert kit.stats().oldest_ready_age is None


def stats_list_queues_by_name(kit: Kit) -> None:
    """``stats`` lists all used queues, or the requested ones that exist, ordered by name (base.py)."""
    for queue in ("b", "a", "c"):
        kit.enqueue(f"in {queue}", queue=queue)
    assert [stats.name for stats in kit.store.stats()] == ["a", "b", "c"]
    assert [stats.name for stats in kit.store.stats(["c", "a", "missing"])] == ["a", "c"]


def partitions_show_what_is_in_them(kit: Kit) -> None:
    """A partition shows its kind, weight, waiting and running tasks and its worker (base.py)."""
    kit.enqueue("A", "B", "C", partition="!x", weight=3)
    kit.claim(1, worker="w7")
    info = kit.partition("!x")
    assert info is not None
    assert (info.queue, info.code, info.ordered, info.weight) == ("q", "!x", True, 3)
    assert (info.waiting, info.running, info.worker) == (2, 1, "w7")
    assert (info.blocked_until, info.held_by) == (None, None)


def partitions_show_until_when_they_are_blocked(kit: Kit) -> None:
    """A partition blocked by a retry reports when the block ends (base.py)."""
    kit.enqueue("A", partition="!x")
    kit.claim()
    kit.retry("A", delay=10)
    info = kit.partition("!x")
    assert info is not None
    assert (info.blocked_until, info.waiting, info.running) == (kit.now + 10 * SECOND, 1, 0)


def partitions_are_listed_by_code(kit: Kit) -> None:
    """``partitions`` lists a queue's partitions by code, or only the requested ones that exist (base.py)."""
    for code in ("b", "!c", "a"):
        kit.enqueue(code, partition=code)
    kit.enqueue("elsewhere", queue="other", partition="z")
    assert [info.code for info in kit.store.partitions("q")] == ["!c", "a", "b"]
    assert [info.code for info in kit.store.partitions("q", ["b", "missing", "a"])] == ["a", "b"]
    assert kit.store.partitions("missing") == []


def flush_deletes_everything(kit: Kit) -> None:
    """A flush removes all queues, tasks, keys, locks and workers, and leaves the store usable (base.py)."""
    kit.configure(paused=True)
    kit.enqueue("A", key="k", partition="!x")
    kit.store.lock("leader", "me", 60 * SECOND)
    kit.store.flush()
    assert (kit.find(), kit.store.stats(), kit.look("A")) == ([], [], None)
    assert kit.store.lock("leader", "you", 60 * SECOND)
    kit.enqueue("B", key="k", args=[2])
    assert kit.claim(9) == ["B"]


@needs("shared")
def get_shows_everybody_the_same(kit: Kit) -> None:
    """Changes made by one process are immediately visible to another (§5.4)."""
    other = kit.open()
    kit.enqueue("A", partition="!x")
    kit.claim(worker="w7")
    assert other.get([kit.id("A")]) == [kit.info("A")]
    assert other.stats() == kit.store.stats()
    assert other.partitions("q") == kit.store.partitions("q")
