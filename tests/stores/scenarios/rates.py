"""``rate``: how many of a queue's tasks may start per period (§8). Each claim takes a token that is not returned."""

from collections.abc import Callable

from taskmq._model.queue import Rate
from taskmq._stores.base import Wait
from tests.stores.scenarios.kit import LEASE, SECOND, Kit, names, needs


def _tasks(kit: Kit, count: int = 40, **options: object) -> None:
    kit.enqueue(*names("T", count), **options)  # type: ignore[arg-type]


def rate_lets_its_burst_start_at_once(kit: Kit) -> None:
    """``"100/s"`` has a burst of 100: exactly that many tasks can start immediately (§8)."""
    kit.configure(rate="100/s")
    _tasks(kit, 120)
    assert len(kit.claim(120)) == 100
    assert kit.claim(120) == []


def rate_refills_evenly(kit: Kit) -> None:
    """After the burst a task may start every ``per/count`` seconds, not before (§8)."""
    kit.configure(rate=Rate(count=5, per=1.0))
    _tasks(kit)
    kit.claim(5)
    for number in range(6, 10):
        kit.advance(0.199999)
        assert kit.claim() == []
        kit.advance(0.000001)
        assert kit.claim(9) == [f"T{number}"]


def rate_counts_by_the_minute_and_the_hour(kit: Kit) -> None:
    """After the burst, 6 per minute allows one start every 10 s, and 2 per hour one every 30 minutes (§8)."""
    for queue, rate, burst, pause in (
        ("m", Rate(count=6, per=60.0), 6, 10.0),
        ("h", Rate(count=2, per=3600.0), 2, 1800.0),
    ):
        kit.configure(queue, rate=rate)
        kit.enqueue(*names(queue, 9), queue=queue)
        assert len(kit.claim(9, queue)) == burst
        kit.advance(pause - 0.001)
        assert kit.claim(9, queue) == []
        kit.advance(0.001)
        assert len(kit.claim(9, queue)) == 1


def rate_loses_and_makes_no_fraction_of_a_token(kit: Kit) -> None:
    """However irregular the claims, exactly burst + count·time tasks start in the long run (§8)."""
    kit.configure(rate=Rate(count=3, per=1.0))
    _tasks(kit, 40)
    started = 0
    for _ in range(100):
        started += len(kit.claim(9))
        kit.advance(0.09)
    assert started == 3 + 26  # the last claim is at 8.91 s: floor(26.73)


def rate_burst_may_be_smaller_than_its_count(kit: Kit) -> None:
    """A burst of 2 lets only two tasks start immediately, however long the queue was idle (§8; queue.py, Rate)."""
    kit.configure(rate=Rate(count=10, per=1.0, burst=2))
    _tasks(kit)
    assert len(kit.claim(9)) == 2
    kit.advance(0.1)
    assert len(kit.claim(9)) == 1
    kit.advance(3600)
    assert len(kit.claim(9)) == 2


def rate_burst_may_be_larger_than_its_count(kit: Kit) -> None:
    """A burst of 8 at 2/s lets eight start immediately, then two a second (§8; queue.py, Rate)."""
    kit.configure(rate=Rate(count=2, per=1.0, burst=8))
    _tasks(kit)
    assert len(kit.claim(20)) == 8
    kit.advance(1)
    assert len(kit.claim(20)) == 2


def rate_saves_no_more_than_its_burst(kit: Kit) -> None:
    """An idle hour accumulates only one burst of tokens (§8)."""
    kit.configure(rate=Rate(count=3, per=1.0))
    _tasks(kit)
    assert len(kit.claim(9)) == 3
    kit.advance(3600)
    assert len(kit.claim(9)) == 3
    assert kit.claim(9) == []


def rate_bounds_a_batch_and_its_singles_alike(kit: Kit) -> None:
    """A batch takes a token for each of its tasks (§8, §5)."""
    kit.configure(rate=Rate(count=5, per=60.0))
    _tasks(kit)
    assert kit.claim(3) == ["T1", "T2", "T3"]
    assert kit.claim(9) == ["T4", "T5"]
    assert kit.claim_one_by_one(3) == []


def rate_counts_followers(kit: Kit) -> None:
    """The tasks of a run take a token each, too (§8)."""
    kit.configure(rate=Rate(count=3, per=60.0))
    _tasks(kit, partition="!x")
    assert kit.claim(9) == ["T1", "T2", "T3"]
    kit.ack("T1", "T2", "T3")
    kit.advance(20)
    assert kit.claim(9) == ["T4"]


def rate_takes_back_no_token(kit: Kit) -> None:
    """No outcome of a handler returns its token, so the next start needs a new one (§8)."""
    ends: list[Callable[[], object]] = [
        *(lambda: kit.ack("T1"), lambda: kit.retry("T1"), lambda: kit.defer("T1", 0)),
        *(lambda: kit.die("T1"), lambda: kit.cancel("T1"), lambda: kit.lose_leases()),
    ]
    for end in ends:
        kit.store.flush()
        kit.configure(rate=Rate(count=1, per=3600.0))
        _tasks(kit, 3, max_attempts=9)
        assert kit.claim(9) == ["T1"]
        end()
        assert kit.claim(9) == []


def rate_costs_nothing_where_nothing_starts(kit: Kit) -> None:
    """Empty claims, other queues' tasks, and expired or paused tasks take no token (§8)."""
    kit.configure(rate=Rate(count=2, per=3600.0))
    for _ in range(5):
        assert kit.claim(9) == []
    kit.enqueue("other", queue="other")
    kit.claim(9, "q", "other")
    kit.enqueue("late", expires=1)
    kit.advance(1)
    assert kit.claim(9) == []
    _tasks(kit)
    kit.store.pause_queue("q", True)
    assert kit.claim(9) == []
    kit.store.pause_queue("q", False)
    assert kit.claim(9) == ["T1", "T2"]


def rate_stops_no_other_queue(kit: Kit) -> None:
    """A queue without tokens lets other queues fill the batch and does not raise the priority level (§8, §5.1)."""
    kit.configure("a", rate=Rate(count=1, per=3600.0))
    kit.enqueue(*names("a", 3), queue="a", priority=9)
    kit.enqueue(*names("b", 3), queue="b")
    assert kit.claim(9, "a", "b") == ["a1", "b1", "b2", "b3"]


def rate_goes_with_max_running(kit: Kit) -> None:
    """With both a rate and max_running, a task needs a token and a slot to start (§8)."""
    kit.configure(rate=Rate(count=5, per=3600.0), max_running=2)
    _tasks(kit)
    assert kit.claim(9) == ["T1", "T2"]
    kit.ack("T1", "T2")
    assert kit.claim(9) == ["T3", "T4"]
    kit.ack("T3", "T4")
    assert kit.claim(9) == ["T5"]
    kit.ack("T5")
    assert kit.claim(9) == []


def rate_tells_when_the_next_start_is_allowed(kit: Kit) -> None:
    """Empty claims and queue statistics report when the next token is available; None means now (base.py)."""
    kit.configure(rate=Rate(count=4, per=60.0))
    _tasks(kit)
    assert kit.stats().next_start_at is None
    kit.claim(4, lease=3600)
    kit.advance(5)
    assert kit.request_claim(9).next_due == kit.now + 10 * SECOND
    assert kit.stats().next_start_at == kit.now + 10 * SECOND
    kit.advance(10)
    assert kit.stats().next_start_at is None
    assert kit.claim(9) == ["T5"]


def rate_makes_waiting_tasks_no_work_until_a_token_is_there(kit: Kit) -> None:
    """``wait`` does not return for tasks that may not start yet, and does when they may (base.py, wait)."""
    kit.configure(rate=Rate(count=1, per=60.0))
    _tasks(kit)
    kit.claim(lease=3600)
    assert not kit.store.wait(Wait(queues=["q"], timeout=0.02))
    kit.advance(60)
    assert kit.store.wait(Wait(queues=["q"], timeout=0.02))


def rate_that_is_new_starts_full(kit: Kit) -> None:
    """A changed rate starts with a full bucket; setting the same rate again keeps the current tokens (§8)."""
    kit.configure(rate=Rate(count=2, per=3600.0))
    _tasks(kit)
    assert kit.claim(9) == ["T1", "T2"]
    kit.configure(rate=Rate(count=2, per=3600.0), weight=3)
    assert kit.claim(9) == []
    kit.configure(rate=Rate(count=3, per=3600.0))
    assert kit.claim(9) == ["T3", "T4", "T5"]
    kit.configure()
    assert len(kit.claim(9)) == 9
    kit.configure(rate=Rate(count=3, per=3600.0))
    assert len(kit.claim(9)) == 3


def rate_is_shown(kit: Kit) -> None:
    """A queue reports its rate in the form it was given, as a string or a Rate (base.py, QueueStats)."""
    kit.configure(rate=Rate(count=20, per=60.0))
    assert kit.stats().config.rate == Rate(count=20, per=60.0)
    kit.configure(rate=Rate(count=7, per=0.5, burst=3))
    assert kit.stats().config.rate == Rate(count=7, per=0.5, burst=3)
    assert kit.store.configure_queues({"q": kit.stats().config}) == {}


def rate_is_gone_with_its_queue(kit: Kit) -> None:
    """A deleted queue's bucket does not outlive it (base.py, delete_queue)."""
    kit.configure(rate=Rate(count=1, per=3600.0))
    _tasks(kit, 2)
    kit.claim()
    kit.ack("T1")
    kit.cancel("T2")
    assert kit.store.delete_queue("q")
    kit.configure(rate=Rate(count=1, per=3600.0))
    kit.enqueue("A", "B")
    assert kit.claim(9) == ["A"]


def rate_counts_a_lost_start_again(kit: Kit) -> None:
    """A task that comes back from a dead worker takes a second token for its second start (§8)."""
    kit.configure(rate=Rate(count=2, per=3600.0))
    kit.enqueue("A", "B", max_attempts=9)
    assert kit.claim() == ["A"]
    kit.advance(LEASE)
    assert kit.claim(9) == ["A"]
    assert kit.claim(9) == []


@needs("shared")
def rate_is_exact_across_stores(kit: Kit) -> None:
    """The bucket is in the store: two processes share its tokens (§8)."""
    other = kit.open()
    kit.configure(rate=Rate(count=3, per=3600.0))
    _tasks(kit)
    assert kit.claim(2) == ["T1", "T2"]
    assert kit.claim(9, store=other) == ["T3"]
    kit.ack("T1", "T2", "T3")
    kit.advance(1200)
    assert kit.claim(9, store=other) == ["T4"]
    assert kit.claim(9) == []


@needs("durable")
def rate_survives_a_restart(kit: Kit) -> None:
    """Spent tokens stay spent when the store is reopened (§8)."""
    kit.configure(rate=Rate(count=2, per=3600.0))
    _tasks(kit)
    kit.claim(9)
    kit.ack("T1", "T2")
    kit.store.close()
    kit.store = kit.open()
    assert kit.claim(9) == []
    kit.advance(1800)
    assert kit.claim(9) == ["T3"]


def _check_window(kit: Kit, count: int, **options: object) -> None:
    """Check a rate of ``count`` a minute: the first burst, then irregular claims from a backlog."""
    _tasks(kit, 8 * count, **options)
    assert len(kit.claim(count - 1, lease=3600)) + len(kit.claim(count, lease=3600)) == count
    kit.advance(60.499999)
    assert kit.claim(count) == []
    kit.advance(0.000001)
    assert len(kit.claim(2 * count, lease=3600)) == count
    starts = [0] * count
    for second in range(7, 281, 7):
        kit.advance(7)
        kit.maintain()
        starts += [second] * len(kit.claim(1 + second % 3, lease=3600))
    assert all(later_start - earlier >= 60 for earlier, later_start in zip(starts, starts[count:], strict=False))
    assert len(starts) >= 4 * count


def rate_string_is_a_sliding_window(kit: Kit) -> None:
    """``"5/m"`` lets five start immediately, and never more than five in any minute (§8)."""
    kit.configure(rate="5/m")
    _check_window(kit, 5)
    assert kit.stats().config.rate == Rate.parse("5/m")


def rate_window_says_when_it_opens(kit: Kit) -> None:
    """A full window opens one period and the margin after its oldest start (§8)."""
    kit.configure(rate="2/m")
    _tasks(kit, 3)
    kit.claim(2, lease=3600)
    opens_at = kit.store.now() + 60 * SECOND + SECOND // 2
    kit.advance(45)
    assert kit.stats().next_start_at == opens_at
