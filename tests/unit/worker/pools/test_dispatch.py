"""The number of jobs sent to a child process."""

import pytest

from taskmq._worker.pools.processes.dispatch import BATCH, room


@pytest.mark.parametrize(("in_flight", "sent"), [(0, 1), (1, 0), (5, 0)])
@pytest.mark.parametrize(
    ("run_time", "elapsed", "recently_revoked"),
    [(None, None, False), (0.011, None, False), (0.0001, 1.0, False), (0.0001, None, True)],
    ids=["no run time known", "long tasks", "a long one runs", "taken back"],
)
def test_child_gets_one_job_without_short_forecast(
    run_time: float | None, elapsed: float | None, recently_revoked: bool, in_flight: int, sent: int
) -> None:
    """Without a forecast, or by one longer than 10 ms, or after a wrong one, a child gets a job when it has none."""
    assert room(BATCH, in_flight, run_time, elapsed, recently_revoked) == sent


@pytest.mark.parametrize(("in_flight", "sent"), [(0, 10), (10, 10), (11, 0)])
def test_a_child_has_two_batches_of_10_ms(in_flight: int, sent: int) -> None:
    """While it works on one batch by the forecast, the next is sent."""
    assert room(BATCH, in_flight, 0.001, 0.0005) == sent


def test_a_batch_is_bounded() -> None:
    assert room(1000, 0, 0.0, None) == BATCH


@pytest.mark.parametrize("run_time", [None, 0.0001])
def test_dispatch_respects_max_tasks_per_child(run_time: float | None) -> None:
    assert room(1, 0, run_time, None) == 1
    assert room(0, 0, run_time, None) == 0
