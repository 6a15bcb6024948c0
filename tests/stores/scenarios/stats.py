"""Queue statistics follow every state change of the queue's tasks (base.py, QueueStats)."""

from collections.abc import Callable

from msgspec.structs import replace

from taskmq._model.queue import Limit, Partition, Rate
from tests.stores.scenarios.kit import SECOND, Kit, names, needs


def _counts(kit: Kit, queue: str = "q") -> tuple[int, int, int, int, int]:
    """Return the queue's counts of scheduled, ready, running, retrying and dead tasks."""
    stats = kit.stats(queue)
    return (stats.scheduled, stats.ready, stats.running, stats.retrying, stats.dead)


def stats_count_unfinished_tasks_by_handler(kit: Kit) -> None:
    """``by_handler`` counts queued, delayed, running and retrying tasks, but no finished ones (base.py, QueueStats)."""
    kit.enqueue(*names("a", 4), handler="a")
    kit.enqueue("b1", handler="b", partition="!x")
    kit.enqueue("b2", handler="b", version="2", delay=60)
    kit.enqueue("c", handler="c", limit=Limit("k", 1))
    assert kit.claim(3, handlers=[("a", "")]) == ["a1", "a2", "a3"]
    kit.ack("a1")
    kit.retry("a2", delay=60)
    assert dict(kit.stats().by_handler) == {"a": 3, "b": 2, "c": 1}
    kit.work_off()
    kit.ack("a3")
    assert dict(kit.stats().by_handler) == {"a": 1, "b": 1}


def stats_follow_each_way_of_a_task(kit: Kit) -> None:
    """After every state change, a task is counted once, under its current state (base.py, QueueStats)."""
    steps: list[tuple[Callable[[], object], tuple[int, int, int, int, int]]] = [
        (lambda: kit.enqueue("A", delay=5, max_attempts=9), (1, 0, 0, 0, 0)),
        (lambda: kit.advance(5), (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (lambda: kit.retry("A", delay=5), (0, 0, 0, 1, 0)),
        (lambda: kit.advance(5), (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (lambda: kit.hand_back("A"), (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (kit.lose_leases, (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (lambda: kit.defer("A", 5), (0, 0, 0, 1, 0)),
        (lambda: kit.advance(5), (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (lambda: kit.die("A"), (0, 0, 0, 0, 1)),
        (lambda: kit.replay("A"), (0, 1, 0, 0, 0)),
        (kit.claim, (0, 0, 1, 0, 0)),
        (lambda: kit.ack("A"), (0, 0, 0, 0, 0)),
    ]
    for number, (step, expected_counts) in enumerate(steps):
        step()
        assert _counts(kit) == expected_counts, f"after step {number}"
        kit.maintain()
        assert _counts(kit) == expected_counts, f"after step {number} and maintenance"


def stats_follow_each_way_in_partitions(kit: Kit) -> None:
    """Partitioned tasks are counted correctly through runs, blocks and holds (base.py, QueueStats)."""
    kit.configure(on_dead="hold")
    kit.enqueue(*names("x", 3), partition="!x", max_attempts=9)
    kit.enqueue(*names("y", 3), partition="y", max_attempts=9)
    assert _counts(kit) == (0, 6, 0, 0, 0)
    kit.claim(6)
    assert _counts(kit) == (0, 0, 6, 0, 0)
    kit.retry("x1", delay=5)
    kit.retry("y1", delay=5, partition=True)
    assert _counts(kit) == (0, 2, 2, 2, 0)
    kit.advance(5)
    assert _counts(kit) == (0, 4, 2, 0, 0)
    assert sorted(kit.claim(2)) == ["x1", "y1"]
    kit.die("x1")
    assert _counts(kit) == (0, 2, 3, 0, 1)
    kit.store.release_partition("q", "!x")
    assert _counts(kit) == (0, 3, 3, 0, 0)
    kit.store.skip_head("q", "!x")
    assert _counts(kit) == (0, 2, 3, 0, 1)


def stats_forget_the_dead_that_are_gone(kit: Kit) -> None:
    """A dead letter that is replayed, purged or past its retention is no longer counted (base.py, QueueStats)."""
    kit.enqueue("A", "B", "C", "D", retention=100)
    kit.claim(4)
    for name in "ABCD":
        kit.die(name)
    assert kit.stats().dead == 4
    kit.replay("A")
    assert kit.stats().dead == 3
    kit.store.purge([kit.id("B"), kit.id("B")])
    assert kit.stats().dead == 2
    kit.advance(100)
    kit.maintain()
    assert (kit.stats().dead, kit.stats().ready) == (0, 1)


def stats_count_a_replay_into_another_queue_there(kit: Kit) -> None:
    """Replaying a dead letter into another queue moves it to that queue's counts (base.py, QueueStats)."""
    kit.enqueue("A", handler="h", priority=4)
    kit.claim()
    kit.die("A")
    kit.replay("A", queue="other")
    assert (_counts(kit), dict(kit.stats().by_handler)) == ((0, 0, 0, 0, 0), {})
    stats = kit.stats("other")
    assert (stats.ready, dict(stats.by_priority), dict(stats.by_handler)) == (1, {4: 1}, {"h": 1})


def stats_count_what_was_cancelled_or_expired_nowhere(kit: Kit) -> None:
    """Cancelled and expired tasks are no longer counted, whatever state they were in (base.py, QueueStats)."""
    kit.enqueue("later", "later too", delay=60, expires=90)
    kit.enqueue("ready", "late", expires=5)
    kit.enqueue("first", partition="!x", max_attempts=9)
    kit.enqueue("limited", "parked", "parked late", limit=Limit("k", 1), expires=30)
    kit.claim(9)
    for name in ("ready", "late", "limited"):
        kit.ack(name)
    kit.retry("first", delay=60)
    kit.cancel("later", "first", "parked")
    kit.advance(30)
    kit.maintain()
    assert _counts(kit) == (1, 0, 0, 0, 0)
    kit.advance(60)
    kit.maintain()
    assert (_counts(kit), dict(kit.stats().by_priority), kit.stats().partitions) == ((0, 0, 0, 0, 0), {}, 0)


def stats_measure_how_long_what_is_next_has_waited(kit: Kit) -> None:
    """The oldest age covers the first task of each priority and handler, and the next partition's head (base.py)."""
    kit.enqueue("old", priority=1)
    kit.advance(10)
    kit.enqueue("urgent", priority=9)
    kit.advance(1)
    assert kit.stats().oldest_ready_age == 11 * SECOND
    kit.store.flush()
    kit.enqueue("g", handler="g")
    kit.advance(10)
    kit.enqueue("h", handler="h")
    assert kit.stats().oldest_ready_age == 10 * SECOND
    kit.claim(1, handlers=[("g", "")])
    kit.advance(2)
    assert kit.stats().oldest_ready_age == 2 * SECOND
    kit.enqueue("p", partition="!x", priority=3)
    kit.advance(1)
    kit.claim(1, handlers=[("h", "")])
    assert kit.stats().oldest_ready_age == 1 * SECOND


def stats_measure_no_age_of_what_cannot_start(kit: Kit) -> None:
    """The age ignores delayed and running tasks, and blocked, paused or busy partitions (base.py, QueueStats)."""
    kit.enqueue("blocked", partition="!b", max_attempts=9)
    kit.enqueue("busy", "behind", partition="!c")
    kit.claim(2, lease=3600)
    kit.retry("blocked", delay=3600)
    kit.store.pause_partition("q", "p", True)
    kit.enqueue("paused", partition="p")
    kit.enqueue("later", delay=3600)
    kit.advance(10)
    assert kit.stats().oldest_ready_age is None


def stats_measure_a_retry_from_its_own_time(kit: Kit) -> None:
    """A retried task's age counts from when it became ready again (base.py, QueueStats)."""
    for options in ({}, {"partition": "!x"}):
        kit.enqueue("A", max_attempts=9, **options)  # type: ignore[arg-type]
        kit.advance(100)
        kit.claim()
        kit.retry("A", delay=10)
        kit.advance(13)
        kit.maintain()
        assert kit.stats().oldest_ready_age == 3 * SECOND
        kit.work_off()


def stats_measure_what_is_due_while_no_worker_runs(kit: Kit) -> None:
    """Due tasks, due retries and expired leases have an age before any claim has processed them (base.py)."""
    kit.enqueue("retried", priority=1, max_attempts=9, queue="r")
    kit.enqueue("ordered", priority=2, partition="!x", max_attempts=9)
    kit.enqueue("lost", priority=3, max_attempts=9)
    kit.claim(3, "q", "r", lease=30)
    kit.retry("retried", delay=5)
    kit.retry("ordered", delay=20)
    kit.enqueue("delayed", priority=4, delay=10)
    kit.advance(40)
    assert dict(kit.stats().oldest) == {2: 20 * SECOND, 3: 10 * SECOND, 4: 30 * SECOND}
    assert dict(kit.stats("r").oldest) == {1: 35 * SECOND}


@needs("complete")
def stats_measure_the_first_code_among_blocks_that_end_together(kit: Kit) -> None:
    """If the rates of several customers open at the same time, the smallest code gives the age (base.py)."""
    for code, priority in (("b", 1), ("a", 2), ("c", 3)):
        messages = [kit.message(name, priority=priority) for name in names(code, 2)]
        kit.enqueue_all([replace(message, partition=Partition(code, rate=Rate.parse("1/m"))) for message in messages])
    assert len(kit.work_off(n=6)) == 3
    kit.advance(100)
    assert dict(kit.stats().oldest) == {2: 40 * SECOND}


def stats_show_the_next_start_of_a_rate_only(kit: Kit) -> None:
    """A queue without a rate reports no wait before its next start (base.py, QueueStats)."""
    kit.enqueue("A", delay=60)
    assert kit.stats().next_start_at is None


def stats_count_partitions(kit: Kit) -> None:
    """``partitions`` counts those that have queued, running or parked tasks, or are blocked or paused (base.py)."""
    kit.enqueue("waits", partition="a")
    kit.enqueue("later", partition="never", delay=60)
    kit.enqueue("runs", partition="!b", priority=9, limit=Limit("k", 1))
    kit.claim()
    kit.enqueue("parked", partition="c", limit=Limit("k", 1))
    kit.store.pause_partition("q", "d", True)
    assert kit.stats().partitions == 4
    assert [info.code for info in kit.store.partitions("q")] == ["!b", "a", "c", "d"]


def partitions_that_are_stopped_can_be_listed_alone(kit: Kit) -> None:
    """``stopped`` lists paused, held and blocked partitions, not busy, full or parked ones (base.py, partitions)."""
    kit.configure(on_dead="hold")
    kit.enqueue("dead", partition="!held")
    kit.enqueue("retried", "behind", partition="!blocked", max_attempts=9)
    kit.enqueue("whole", partition="whole", max_attempts=9)
    kit.enqueue("busy", "next", partition="!busy")
    kit.enqueue("one", "two", partition="full", most=1)
    kit.enqueue("slot", "parked", partition="limited", limit=Limit("k", 1))
    kit.claim(6)
    kit.die("dead")
    kit.retry("retried", delay=60)
    kit.retry("whole", delay=60, partition=True)
    kit.claim(9)
    kit.store.pause_partition("q", "paused", True)
    stopped = [info.code for info in kit.store.partitions("q", stopped=True)]
    assert stopped == ["!blocked", "!held", "paused", "whole"]
    assert [info.code for info in kit.store.partitions("q", ["!held", "!busy"], stopped=True)] == ["!held"]
    kit.advance(60)
    kit.maintain()
    assert [info.code for info in kit.store.partitions("q", stopped=True)] == ["!held", "paused"]


def flush_forgets_limits_and_counts(kit: Kit) -> None:
    """A flush resets limits, counts and rate buckets (base.py, flush)."""
    kit.configure(rate="1/h", max_queued=3)
    kit.enqueue("A", "B", limit=Limit("k", 1))
    kit.claim(9)
    kit.claim(9)
    kit.store.flush()
    assert (kit.store.limits(), kit.store.stats()) == ([], [])
    kit.enqueue("C", limit=Limit("k", 1))
    assert _counts(kit) == (0, 1, 0, 0, 0)
    assert kit.claim(9) == ["C"]


def flush_leaves_other_places_alone(kit: Kit) -> None:
    """A flush does not affect another namespace's limits, counts, partitions or workers (base.py, flush)."""
    other = kit.elsewhere()
    kit.enqueue("A", "B", limit=Limit("k", 1), partition="x")
    kit.enqueue("C", "D", limit=Limit("k", 1), partition="x", store=other)
    assert (kit.claim(9), kit.claim(9, store=other)) == (["A"], ["C"])
    kit.claim(9)
    before = (kit.store.stats(), kit.store.limits(), kit.store.partitions("q"))
    other.flush()
    assert (kit.store.stats(), kit.store.limits(), kit.store.partitions("q")) == before
    assert (other.stats(), other.limits(), other.partitions("q")) == ([], [], [])
    kit.ack("A")
    assert kit.claim(9) == ["B"]


def delete_queue_forgets_its_numbers(kit: Kit) -> None:
    """Deleting a queue removes only its own ``served`` value, counts and dead letters (base.py, delete_queue)."""
    kit.enqueue("A", "B")
    kit.enqueue("C", "D", queue="other")
    kit.claim(4, "q", "other")
    kit.ack("A", "C")
    kit.die("B")
    kit.die("D")
    assert kit.store.delete_queue("q")
    assert [stats.name for stats in kit.store.stats()] == ["other"]
    assert (kit.look("B"), kit.replay("B")) == (None, [False])
    kit.enqueue("E")
    assert (_counts(kit), kit.stats().served) == ((0, 1, 0, 0, 0), 0)
    assert (_counts(kit, "other"), kit.stats("other").served) == ((0, 0, 0, 0, 1), 2)


def delete_queue_holds_while_workers_subscribe(kit: Kit) -> None:
    """A claim does not create a queue, so it cannot bring back a deleted one (base.py, reserve)."""
    kit.enqueue("A")
    kit.claim(1)
    kit.ack("A")
    assert kit.store.delete_queue("q")
    assert kit.claim(1) == kit.claim(2, "q", "other") == []
    kit.enqueue("B", queue="third")
    assert kit.claim(2, "q", "other", "third") == ["B"]
    assert [stats.name for stats in kit.store.stats()] == ["third"]


def delete_queue_refuses_while_a_task_is_parked(kit: Kit) -> None:
    """A parked or delayed task prevents its queue from being deleted (base.py, delete_queue)."""
    kit.enqueue("running", queue="other", limit=Limit("k", 1))
    kit.claim(1, "other")
    kit.enqueue("A", limit=Limit("k", 1))
    assert not kit.store.delete_queue("q")
    kit.cancel("A")
    kit.enqueue("B", delay=60)
    assert not kit.store.delete_queue("q")
    kit.cancel("B")
    assert kit.store.delete_queue("q")


@needs("shared")
def stats_show_everybody_the_same(kit: Kit) -> None:
    """The store keeps the counts, so two processes update the same values (§5.4)."""
    other = kit.open()
    kit.enqueue("A", "B", handler="a")
    kit.enqueue("C", handler="a", store=other)
    kit.claim(store=other)
    assert other.stats() == kit.store.stats()
    assert (kit.stats().running, dict(kit.stats().by_handler)) == (1, {"a": 3})


def stats_report_no_negative_age(kit: Kit) -> None:
    """A task that becomes claimable before the end of its retry delay has an age of zero (base.py)."""
    kit.enqueue("A", partition="!x")
    assert kit.claim() == ["A"]
    kit.retry("A", delay=5)
    kit.enqueue("urgent", partition="!x", priority=5)
    assert kit.store.skip_head("q", "!x")
    assert kit.stats().oldest_ready_age == 0
