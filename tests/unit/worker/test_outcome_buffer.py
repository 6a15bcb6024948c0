"""How outcomes are sent to the store: order and rejections."""

import logging
from itertools import count

import pytest

from taskmq._model.message import Delivery
from taskmq._stores.base import WAITS, Totals
from taskmq._worker.claiming.batcher import Batcher
from taskmq._worker.claiming.outcome_buffer import OutcomeBuffer
from taskmq._worker.core.counters import DEAD, FAILED, SUCCEEDED, AttemptCounters
from taskmq._worker.core.failure import STOPPED, after_shutdown
from taskmq._worker.core.jobs import NEVER, YIELD, Job, jobs_of
from taskmq._worker.core.local_queue import LocalQueue
from taskmq._worker.core.stats import Stats
from taskmq._worker.core.unhandled import UnhandledTasks
from taskmq.outcome import Ack, Dead, Defer, Outcome, Retry, Yield

_ids = count()
SENT, RECEIVED = 100.0, 100.5


def delivery(
    *,
    name: str = "",
    attempt: int = 1,
    max_attempts: int = 3,
    expires_in: int | None = None,
    lease: int = 30_000_000,
    partition: str | None = None,
    epoch: int = 1,
) -> Delivery:
    now = 1_800_000_000_000_000
    return Delivery(
        id=name or f"t{next(_ids)}",
        queue="q",
        handler="h",
        body=b"{}",
        priority=0,
        attempt=attempt,
        max_attempts=max_attempts,
        epoch=epoch,
        lease_until=now + lease,
        lease=lease,
        expires_at=None if expires_in is None else now + expires_in,
        partition=partition,
    )


class Bench:
    """A desk and a settling whose jobs a test ends by hand."""

    def __init__(self) -> None:
        self.stats = Stats()
        self.queue = LocalQueue(1)
        self.outcome_buffer = OutcomeBuffer(self.queue, self.stats, UnhandledTasks("w", {}), Batcher({}))

    def job(self, name: str = "", *, partition: str | None = None) -> Job:
        job = jobs_of([delivery(name=name, partition=partition)], SENT, RECEIVED)[0]
        self.outcome_buffer.ledger[job] = None
        return job

    def end(self, job: Job, outcome: Outcome, *, took: float = 0.01, at: float = 200.0) -> None:
        job.started, job.ended = at - took, at
        self.queue.done(job, outcome)

    def pending(self) -> list[tuple[str, str]]:
        return [(job.delivery.id, type(job.outcome).__name__) for job in self.outcome_buffer.pending]

    def answer(self, *answers: bool) -> None:
        self.outcome_buffer.apply_response(self.outcome_buffer.pending[: len(answers)], list(answers))


@pytest.fixture
def bench() -> Bench:
    return Bench()


def test_outcomes_are_settled_in_the_order_they_ended(bench: Bench) -> None:
    for name in "abc":
        bench.end(bench.job(name), Ack())
        bench.outcome_buffer.collect()
    assert [name for name, _ in bench.pending()] == ["a", "b", "c"]


def test_blocked_partition_jobs_are_released_after_blocker(bench: Bench) -> None:
    blocker, *prefetched = [bench.job(name, partition="api") for name in ("1", "2", "3")]
    bench.queue.put(prefetched, wake=0)
    bench.end(blocker, Retry(0, partition=True))
    bench.outcome_buffer.collect()
    assert bench.pending() == [("1", "Retry"), ("3", "Yield"), ("2", "Yield")]


def test_rejected_outcome_logs_lease_lost(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.end(bench.job(), Ack())
    bench.outcome_buffer.collect()
    with caplog.at_level(logging.WARNING):
        bench.answer(False)
    assert "LeaseLost" in caplog.text
    assert bench.stats.lost == 1
    assert bench.stats.succeeded == 0


def test_rejected_release_is_not_lost_lease(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.outcome_buffer.give_back([bench.job(), bench.job()])
    bench.answer(False, True)
    assert caplog.text == ""
    assert bench.stats.handed_back == 2
    assert bench.stats.lost == 0


def test_rejection_after_lost_response_is_not_reported(bench: Bench, caplog: pytest.LogCaptureFixture) -> None:
    bench.end(bench.job(), Ack())
    bench.outcome_buffer.collect()
    bench.outcome_buffer.mark_unconfirmed()
    with caplog.at_level(logging.WARNING):
        bench.answer(False)
    assert caplog.text == ""


def test_heartbeats_stop_after_settle_is_confirmed(bench: Bench) -> None:
    job = bench.job()
    bench.end(job, Ack())
    bench.outcome_buffer.collect()
    assert job in bench.outcome_buffer.ledger
    assert bench.outcome_buffer.in_flight == 0
    bench.answer(True)
    assert job not in bench.outcome_buffer.ledger


def test_a_job_lost_before_its_start_is_dropped(bench: Bench) -> None:
    """A delivery that the heartbeat found lost is not handed back, because another worker may hold it."""
    job = bench.job()
    job.lost, job.usable_until = True, NEVER
    bench.queue.done(job, YIELD)
    bench.outcome_buffer.collect()
    assert bench.pending() == []
    assert bench.outcome_buffer.ledger == {}
    assert bench.stats.lost == 1


def test_late_result_of_abandoned_job_is_dropped(bench: Bench) -> None:
    job = bench.job("late")
    job.started = 1.0
    bench.outcome_buffer.give_up([job])
    bench.end(job, Ack())
    bench.outcome_buffer.collect()
    assert [name for name, _ in bench.pending()] == ["late"]


def test_every_kind_of_outcome_is_counted(bench: Bench) -> None:
    for outcome in (Ack(), Retry(0), Defer(0), Dead("failed"), Dead("failed")):
        bench.end(bench.job(), outcome)
    bench.outcome_buffer.collect()
    bench.outcome_buffer.give_back([bench.job()])
    bench.answer(True, True, True, True, True, True)
    assert bench.stats == Stats(started=5, succeeded=1, failed=3, retried=1, deferred=1, dead=2, handed_back=1, lost=0)


def test_run_times_and_gaps_are_learned(bench: Bench) -> None:
    for at in (200.0, 200.002, 200.004):
        bench.end(bench.job(), Ack(), took=0.5, at=at)
        bench.outcome_buffer.collect()
    assert bench.outcome_buffer.run_time == pytest.approx(0.5)
    assert bench.outcome_buffer.gap == pytest.approx(0.002)
    assert bench.outcome_buffer.short_run_share == 0.0


def test_shutdown_costs_no_attempt_within_bounds() -> None:
    """A task with one attempt never starts twice, and a task that outlasts every worker eventually fails."""
    assert after_shutdown(delivery(attempt=3, max_attempts=3, epoch=27)) == Defer(0)
    assert after_shutdown(delivery(attempt=2, max_attempts=3, epoch=27)) == Retry(0, STOPPED)
    assert after_shutdown(delivery(attempt=3, max_attempts=3, epoch=28)) == Dead("max_attempts", STOPPED)
    assert after_shutdown(delivery(attempt=1, max_attempts=1, epoch=1)) == Dead("max_attempts", STOPPED)


def test_a_lease_counts_from_the_sending_of_the_claim() -> None:
    """A job is startable until its lease must be over, by our monotonic clock alone."""
    job = jobs_of([delivery(lease=30_000_000)], SENT, RECEIVED)[0]
    assert job.startable(SENT + 29.9)
    assert not job.startable(SENT + 30.0)


def test_an_expired_job_is_not_started() -> None:
    """``expires`` is judged by the store's clock at the claim and the time gone since, whatever our wall clock says."""
    job = jobs_of([delivery(expires_in=2_000_000)], SENT, RECEIVED)[0]
    assert job.startable(SENT + 1.9)
    assert not job.startable(SENT + 2.0)


def test_only_a_last_attempt_must_be_marked() -> None:
    assert jobs_of([delivery(attempt=2, max_attempts=3)], SENT, RECEIVED)[0].cleared
    assert not jobs_of([delivery(attempt=3, max_attempts=3)], SENT, RECEIVED)[0].cleared


def test_yield_outcome_is_singleton() -> None:
    assert Yield() == YIELD


def test_counters_track_outcomes_and_waits_by_queue() -> None:
    """Each confirmed end is counted for its queue, with the wait of first attempts; beyond 200 pairs together."""
    meter = AttemptCounters()
    for queue, attempt, waited, ending_kind in (("q", 1, 0, SUCCEEDED), ("q", 2, 9, FAILED), ("q", 1, 7200, DEAD)):
        job = jobs_of([delivery(attempt=attempt)], SENT, RECEIVED)[0]
        job.delivery.queue, job.delivery.available_at = queue, job.at - waited * 1_000_000
        job.delivery.lease_until += 60_000_000  # a heartbeat's: it runs long, and has not waited for that
        job.started = RECEIVED + 0.02
        meter.count_ended([job], ending_kind)
    assert meter.totals() == {"q": Totals(succeeded=1, failed=1, dead=1, waits={0: [0, 1, *[0] * 8, 1]})}
    for number in range(300):
        job = jobs_of([delivery()], SENT, RECEIVED)[0]
        job.delivery.queue, job.started = f"q{number}", RECEIVED
        meter.count_ended([job], SUCCEEDED)
    totals = meter.totals()
    assert (len(totals), totals["q198"].succeeded, totals[""].succeeded) == (201, 1, 101)
    assert (len(meter.waits), sum(totals[""].waits[0])) == (201, 101)


def test_each_job_of_a_claim_has_its_own_lease() -> None:
    jobs = jobs_of([delivery(expires_in=2_000_000), delivery(), delivery(lease=5_000_000), delivery()], SENT, RECEIVED)
    assert [job.usable_until - SENT for job in jobs] == [2, 30, 5, 30]


def test_batched_jobs_are_bucketed_by_own_wait_time() -> None:
    """In one batch, a wait that equals a bound counts below it, and a microsecond more counts above it."""
    waits = [WAITS[1], WAITS[1] + 1, WAITS[1], 0, WAITS[-1] + 1]
    jobs, meter = jobs_of([delivery() for _ in waits], SENT, RECEIVED), AttemptCounters()
    for job, wait in zip(jobs, waits, strict=True):
        job.started = job.ended = RECEIVED
        job.delivery.available_at = job.at - wait
    meter.count_ended(jobs, SUCCEEDED)
    assert meter.waits["q", 0].counts == [1, 2, 1, *[0] * (len(WAITS) - 3), 1]
