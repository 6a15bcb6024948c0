"""Rate limits by key: ``limit=Limit("stripe", rate="100/m")`` (§8).

Each key has one bucket, shared by all queues, workers and rates.
"""

from collections.abc import Callable

from taskmq._model.queue import Limit, Rate
from taskmq._stores.base import LimitInfo, Wait
from tests.stores.scenarios.kit import SECOND, Kit, names, needs
from tests.stores.scenarios.rates import _check_window

THREE = Limit("k", rate=Rate(count=3, per=60.0))
ONE_TOKEN = Limit("k", rate=Rate(count=1, per=10.0))


def key_rate_counts_over_all_queues(kit: Kit) -> None:
    """A key's tokens are shared by all queues of the namespace, even within one batch (§8)."""
    for queue in ("a", "b"):
        kit.enqueue(*names(queue, 3), queue=queue, limit=THREE)
    assert kit.claim(9, "a", "b", lease=3600) == ["a1", "b1", "a2"]
    kit.advance(20)
    assert kit.claim_after_hold(9, "b") == ["b2"]
    assert kit.claim(9, "a", "b") == []
    kit.advance(20)
    assert kit.claim(9, "a") == ["a3"]


def key_rate_gives_every_token_once(kit: Kit) -> None:
    """At 3 per 0.9 s with a burst of 2, claims every 0.07 s get exactly the tokens accrued so far (§8)."""
    kit.enqueue(*names("T", 40), limit=Limit("k", rate=Rate(count=3, per=0.9, burst=2)))
    started = []
    for _ in range(60):
        started.append(len(kit.claim(9)))
        kit.advance(0.07)
    assert [sum(started[: n + 1]) for n in range(60)] == [2 + n * 70 // 300 for n in range(60)]


def key_rate_saves_no_more_than_its_burst(kit: Kit) -> None:
    """An idle hour accumulates only one burst of tokens (§8)."""
    kit.enqueue(*names("T", 9), limit=THREE)
    assert len(kit.claim(9)) == 3
    kit.advance(3600)
    assert len(kit.claim(9)) == 3
    assert kit.claim(9) == []


def key_rate_takes_back_no_token(kit: Kit) -> None:
    """No outcome of a handler returns its token, so the next start needs a new one (§8)."""
    ends: list[Callable[[], object]] = [
        *(lambda: kit.ack("T1"), lambda: kit.retry("T1"), lambda: kit.die("T1")),
        lambda: kit.lose_leases(),
    ]
    for end in ends:
        kit.store.flush()
        kit.enqueue(*names("T", 3), limit=Limit("k", rate=Rate(count=1, per=3600.0)), max_attempts=9)
        assert kit.claim(9) == ["T1"]
        end()
        assert kit.claim(9) == []


def key_rate_holds_beside_n(kit: Kit) -> None:
    """A task with both a concurrency limit and a rate starts only when it has a slot and a token (§8)."""
    kit.enqueue(*names("T", 9), limit=Limit("k", 2, rate=Rate(count=3, per=60.0)))
    assert kit.claim(9, lease=3600) == ["T1", "T2"]
    kit.ack("T1", "T2")
    assert kit.claim(9, lease=3600) == ["T3"]
    kit.advance(60)
    assert kit.claim(9, lease=3600) == ["T4"]
    kit.ack("T3", "T4")
    assert kit.claim(9) == ["T5", "T6"]


def key_rate_counts_no_task_without_one(kit: Kit) -> None:
    """Tasks without a rate use their key's slots but none of its tokens (§8)."""
    kit.enqueue("plain", limit=Limit("k", 5))
    kit.enqueue("A", "B", limit=ONE_TOKEN)
    kit.enqueue("one", limit=Limit("k", 1, rate=Rate(count=9, per=1.0)))
    assert kit.claim(9) == ["plain", "A"]
    kit.ack("plain", "A")
    kit.advance(10)
    assert kit.claim(9) == ["B"]


def key_rate_is_each_task_s_own(kit: Kit) -> None:
    """Each start is charged to the key at the task's own rate and checked against its own burst (§8)."""
    kit.enqueue(*names("slow", 3), limit=Limit("k", rate=Rate(count=1, per=10.0)))
    kit.enqueue(*names("fast", 9), limit=Limit("k", rate=Rate(count=12, per=24.0)))
    assert kit.claim(9) == ["slow1", *names("fast", 7)]  # 10 s + 7 * 2 s booked fills the 24 s burst
    kit.advance(2)
    if kit.store.facts.fairness:  # the slow task is ahead in the key's line, and needs 22 s more
        assert kit.claim(9) == []
        kit.advance(22)
        assert kit.claim(9) == ["slow2", "fast8", "fast9"]
        return
    assert kit.claim(9) == ["fast8"]
    kit.advance(24)
    assert kit.claim(9) == ["slow2", "fast9"]


def key_rate_hides_no_other_work(kit: Kit) -> None:
    """Many tasks waiting for a token neither block other tasks nor add work to the next claim (§8)."""
    kit.enqueue(*names("T", 250), limit=ONE_TOKEN)
    kit.enqueue("work", "more work")
    assert kit.claim() == ["T1"]
    assert kit.claim() == ["work"]
    assert kit.limit("k") == (1, 249)
    reserved = kit.request_claim()
    assert (kit.name(reserved.deliveries[0].id), reserved.more) == ("more work", False)


def key_rate_returns_the_most_urgent_in_turn(kit: Kit) -> None:
    """A new token unparks the highest-priority task, and partitions take turns as they do for slots (§8, §6)."""
    kit.enqueue("first", limit=ONE_TOKEN)
    kit.claim()
    kit.ack("first")
    for code in ("p", "r"):
        kit.enqueue(*names(code, 2), partition=code, limit=ONE_TOKEN)
    kit.enqueue("urgent", limit=ONE_TOKEN, priority=5)
    order: list[str] = []
    for _ in range(5):
        kit.advance(10)
        claimed = kit.claim(9)
        kit.ack(*claimed)
        order += claimed
    assert order == ["urgent", "p1", "r1", "p2", "r2"]


def key_rate_returns_handlers_in_order(kit: Kit) -> None:
    """Tasks that are unparked together rejoin the rotation in order of handler name (§8, §6)."""
    kit.enqueue("first", limit=Limit("k", rate=Rate(count=1, per=60.0)))
    kit.claim()
    kit.ack("first")
    for handler, code in (("g", None), ("h", "p")):
        kit.enqueue(handler, handler=handler, partition=code, limit=THREE)
    assert kit.limit("k") == (0, 2)
    kit.advance(60)
    assert kit.claim(9) == ["g", "h"]


def key_rate_stops_an_ordered_partition_with_its_head(kit: Kit) -> None:
    """No task of an ordered partition overtakes a head that is waiting for a token (§8, §6)."""
    kit.enqueue("first", limit=ONE_TOKEN)
    kit.claim()
    kit.enqueue("A", partition="!x", limit=ONE_TOKEN)
    kit.enqueue("B", partition="!x")
    assert kit.claim(9) == []
    kit.advance(10)
    assert kit.claim() == ["A"]
    kit.ack("A")
    assert kit.claim() == ["B"]


def key_rate_tells_when_the_next_token_comes(kit: Kit) -> None:
    """Empty claims, ``wait`` and ``limits`` reflect when the next task may start (base.py, Reserved and LimitInfo)."""
    kit.enqueue("A", "B", limit=ONE_TOKEN)
    kit.claim(lease=3600)
    kit.advance(4)
    assert kit.request_claim(9).next_due == kit.now + 6 * SECOND
    assert kit.store.limits() == [LimitInfo(key="k", running=1, parked=1, booked_until=kit.now + 6 * SECOND)]
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.02))
    kit.advance(6)
    assert kit.store.wait(Wait(queues=["q"], timeout=0.02))
    assert kit.claim() == ["B"]


def key_rate_is_shown_and_forgotten(kit: Kit) -> None:
    """A task shows its limit as given, and a key with no tasks and a full bucket is removed (base.py, limits)."""
    for limit in (THREE, Limit("k", 2, rate=Rate(count=7, per=0.5, burst=3))):
        kit.enqueue("A", limit=limit)
        assert kit.info("A").limit == limit
        assert kit.claim() == ["A"]
        kit.ack("A")
        assert kit.info("A").limit == limit
        assert [info.running for info in kit.store.limits()] == [0]
        kit.advance(60)
        kit.maintain()
        assert kit.store.limits() == []


def key_rate_lets_tasks_return_after_a_rest(kit: Kit) -> None:
    """Parked tasks start long after the bucket has refilled, even after maintenance or a cancellation (§8)."""
    kit.enqueue("A", "B", "C", "D", limit=ONE_TOKEN)
    kit.enqueue("alone", limit=Limit("k", 1))
    for expected in ("A", "B", *(("alone", "D") if kit.store.facts.fairness else ("D", "alone"))):
        assert kit.claim(9) == [expected]
        kit.ack(expected)
        kit.advance(3600)
        if expected == "B":
            kit.cancel("C")
        kit.maintain()
    assert kit.store.limits() == []


def key_rate_holds_for_a_replayed_task(kit: Kit) -> None:
    """A replayed dead letter waits for a token like any other task (§8, §2)."""
    kit.enqueue("A", limit=ONE_TOKEN)
    kit.claim()
    kit.die("A")
    assert kit.replay("A") == [True]
    assert kit.claim() == []
    kit.advance(10)
    assert kit.claim() == ["A"]


@needs("shared")
def key_rate_is_exact_across_stores(kit: Kit) -> None:
    """The bucket is in the store: two processes share its tokens (§8)."""
    other = kit.open()
    kit.enqueue(*names("T", 9), limit=THREE)
    assert kit.claim(2) == ["T1", "T2"]
    assert kit.claim(9, store=other) == ["T3"]
    kit.advance(20)
    assert kit.claim(9, store=other) == ["T4"]
    assert kit.claim(9) == []
    assert other.limits() == kit.store.limits()


@needs("durable")
def key_rate_survives_a_restart(kit: Kit) -> None:
    """Spent tokens and parked tasks are preserved when the store is reopened (§8, §10.1)."""
    kit.enqueue("A", "B", limit=ONE_TOKEN)
    kit.claim(9)
    kit.store.close()
    kit.store = kit.open()
    assert kit.claim(9) == []
    assert kit.limit("k") == (1, 1)
    kit.advance(10)
    assert kit.claim(9) == ["B"]


def key_rate_string_is_a_sliding_window(kit: Kit) -> None:
    """``"5/m"`` lets five start immediately, and never more than five in any minute (§8)."""
    _check_window(kit, 5, limit=Limit("k", rate="5/m"))


def key_rate_window_outlives_its_tasks(kit: Kit) -> None:
    """A start counts for a whole period even if the key has no tasks left; then the key is removed (§8)."""
    limit = Limit("k", rate="3/m")
    kit.enqueue("first", limit=limit)
    kit.work_off()
    kit.advance(50)
    kit.maintain()
    assert [window.tokens(kit.store.now()) for window in kit.store.limits()[0].windows] == [2]
    kit.enqueue("A", "B", "C", limit=limit)
    assert kit.claim(9) == ["A", "B"]
    kit.ack("A", "B")
    kit.advance(15)
    assert kit.claim(9) == ["C"]
    kit.ack("C")
    kit.advance(61)
    kit.maintain()
    assert kit.store.limits() == []


@needs("complete")
def key_rate_with_a_lower_count_gets_its_turn(kit: Kit) -> None:
    """A backlog does not take every token from tasks whose rate has the same period and a lower count (§8)."""
    kit.enqueue(*names("S", 40), partition="small", limit=Limit("k", rate=Rate(count=10, per=10.0)))
    assert len(kit.work_off(n=9)) == 10
    kit.advance(1)
    kit.enqueue("large", partition="large", limit=Limit("k", rate=Rate(count=2, per=10.0)))
    started = []
    for _ in range(8):
        started += kit.work_off(n=9)
        kit.advance(1)
    assert "large" in started
