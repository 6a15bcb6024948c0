"""The local queue: which thread gets which job, in what order, and without lost wake-ups."""

import sys
import threading
from collections.abc import Iterator
from itertools import count

import pytest

from taskmq._model.message import Delivery
from taskmq._worker.core.jobs import Job, jobs_of
from taskmq._worker.core.local_queue import LocalQueue
from taskmq.outcome import Ack, Defer, Outcome, Retry
from tests.support.signals import Record

pytestmark = pytest.mark.simulated

_ids = count()


def delivery(priority: int = 0, *, name: str = "", aging: bool = False, partition: str | None = None) -> Delivery:
    return Delivery(
        id=name or f"t{next(_ids)}",
        queue="q",
        handler="h",
        body=b"{}",
        priority=priority,
        attempt=1,
        max_attempts=3,
        epoch=1,
        lease_until=30_000_000,
        lease=30_000_000,
        aging=aging,
        partition=partition,
    )


def job(priority: int = 0, *, name: str = "", aging: bool = False, partition: str | None = None) -> Job:
    return jobs_of([delivery(priority, name=name, aging=aging, partition=partition)], 0.0, 0.0)[0]


def names(jobs: list[Job]) -> list[str]:
    return [job.delivery.id for job in jobs]


def taken(queue: LocalQueue) -> Iterator[str]:
    while (next_job := queue.take_nowait()) is not None:
        yield next_job.delivery.id


def test_next_job_is_chosen_by_priority_then_fifo() -> None:
    queue = LocalQueue(1)
    queue.put([job(0, name="a"), job(5, name="b"), job(0, name="c")], wake=0)
    queue.put([job(9, name="d"), job(5, name="e")], wake=0)
    assert list(taken(queue)) == ["d", "b", "e", "a", "c"]


def test_jobs_of_aging_queues_keep_claim_order() -> None:
    """A fresh priority 9 of an aging queue does not overtake an old priority 0 that was claimed before it."""
    queue = LocalQueue(1)
    queue.put([job(0, name="old", aging=True), job(9, name="fresh", aging=True)], wake=0)
    queue.put([job(1, name="strict")], wake=0)
    assert list(taken(queue)) == ["strict", "old", "fresh"]


def test_jobs_marked_started_run_first() -> None:
    queue = LocalQueue(1)
    queue.put([job(9, name="urgent")], wake=0)
    marked = job(0, name="marked")
    queue.release_mark(marked)
    assert list(taken(queue)) == ["marked", "urgent"]


def test_a_gate_is_forgotten_when_it_is_opened() -> None:
    """A job whose mark is answered no longer holds its gate, which may hold the job: nothing would free the two."""
    queue = LocalQueue(1)
    marked = job()
    gate = threading.Lock()
    gate.acquire()
    queue.send_mark(marked, gate)
    queue.release_mark(queue.marks.popleft())
    assert not gate.locked()
    assert marked.gate is None


def test_take_back_returns_the_last_first() -> None:
    queue = LocalQueue(1)
    queue.put([job(0, name="a"), job(5, name="b"), job(0, name="c"), job(5, name="d")], wake=0)
    assert names(queue.take_back()) == ["c", "a", "d", "b"]
    assert queue.available_count() == 0


def test_take_back_keeps_higher_priorities() -> None:
    queue = LocalQueue(1)
    queue.put([job(0, name="a"), job(5, name="b"), job(9, name="c")], wake=0)
    assert names(queue.take_back(first_band=4)) == ["a", "b"]
    assert list(taken(queue)) == ["c"]


@pytest.mark.parametrize("outcome", [Retry(0, partition=True), Defer(0, partition=True)])
def test_blocked_partition_jobs_are_released(outcome: Outcome) -> None:
    queue = LocalQueue(1)
    first, second, other = job(name="1", partition="api"), job(name="2", partition="api"), job(name="x")
    queue.put([first, second, other], wake=0)
    assert queue.take_nowait() is first
    queue.done(first, outcome)
    assert not second.startable(0.0)
    assert other.startable(0.0)
    assert names(queue.take_back_stopped()) == ["2"]


def test_late_jobs_of_blocked_partition_do_not_start() -> None:
    queue = LocalQueue(1)
    blocker, early, newcomer = (job(name=name, partition="api") for name in ("blocker", "early", "late"))
    queue.done(blocker, Retry(0, partition=True))
    queue.put([early], wake=0)
    queue.forget_stopped([blocker])
    queue.put([newcomer], wake=0)
    assert not early.startable(0.0)
    assert newcomer.startable(0.0)


def test_a_retry_alone_blocks_no_parallel_partition() -> None:
    queue = LocalQueue(1)
    failed, other = job(partition="api"), job(partition="api")
    queue.put([other], wake=0)
    queue.done(failed, Retry(0))
    assert other.startable(0.0)


def test_closed_queue_yields_no_jobs() -> None:
    queue = LocalQueue(1)
    own = threading.Lock()
    own.acquire()
    queue.put([job(), job()], wake=0)
    assert queue.take(own) is not None
    queue.close()
    assert queue.take(own) is None
    assert len(queue.take_back_all()) == 1


def test_close_releases_parked_threads() -> None:
    queue = LocalQueue(2)
    answers: Record[Job | None] = Record()

    def take() -> None:
        own = threading.Lock()
        own.acquire()
        answers.add(queue.take(own))

    threads = [threading.Thread(target=take) for _ in range(2)]
    for thread in threads:
        thread.start()
    queue.close()
    for thread in threads:
        thread.join()
    assert answers.wait(2) == [None, None]


def test_sleep_ends_immediately_when_enough_outcomes_are_pending() -> None:
    queue = LocalQueue(1)
    queue.done(job(), Ack())
    assert queue.sleep(1, None)


def test_sleep_ends_immediately_after_a_wake() -> None:
    queue = LocalQueue(1)
    queue.wake()
    queue.wake()
    assert queue.sleep(1, None)
    assert not queue.sleep(1, 0.0)


def test_sleep_says_when_the_time_is_over() -> None:
    assert not LocalQueue(1).sleep(1, 0.001)


def test_an_eager_sleep_ends_when_a_thread_runs_out_of_jobs() -> None:
    """While the store may have more, a thread without a job does not wait until many outcomes have come together."""
    queue = LocalQueue(1)
    own = threading.Lock()
    own.acquire()
    queue.put([job()], wake=0)

    def handle() -> None:
        while (next_job := queue.take(own)) is not None:
            queue.done(next_job, Ack())

    thread = threading.Thread(target=handle)
    thread.start()
    assert queue.sleep(100, 10.0, eager=True)
    assert len(queue.outcomes) == 1
    queue.close()
    thread.join()


@pytest.mark.parametrize("wake", [1, 8])
def test_no_wake_up_is_lost(wake: int) -> None:
    """Eight threads and one fetcher that hand over 20,000 jobs under constant switching never all sleep."""
    handlers, total, batch = 8, 20_000, 16
    queue = LocalQueue(handlers)
    before = sys.getswitchinterval()
    sys.setswitchinterval(1e-5)

    def handle() -> None:
        own = threading.Lock()
        own.acquire()
        while (next_job := queue.take(own)) is not None:
            queue.done(next_job, Ack())

    threads = [threading.Thread(target=handle, daemon=True) for _ in range(handlers)]
    try:
        for thread in threads:
            thread.start()
        ended = 0
        while ended < total:
            queue.put([job() for _ in range(batch)], wake=wake)
            remaining = batch
            while remaining:
                # One at a time, so that threads park and are woken as often as can be.
                assert queue.sleep(1, 10.0), "all threads sleep although there are jobs"
                while queue.outcomes:
                    queue.outcomes.popleft()
                    remaining -= 1
            ended += batch
    finally:
        sys.setswitchinterval(before)
        queue.close()
    for thread in threads:
        thread.join(10)
        assert not thread.is_alive()
