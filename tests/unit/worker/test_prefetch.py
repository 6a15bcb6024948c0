"""The number of tasks that a worker may prefetch."""

import pytest

from taskmq._worker.core import prefetch


def test_nothing_is_prefetched_before_a_run_time_is_known() -> None:
    assert prefetch.max_in_flight(8, None, None, None) == 8


@pytest.mark.parametrize(
    ("run_time", "prefetched"),
    [(0.010, 8), (0.005, 16), (0.00125, 64), (0.0001, 256), (0.0, 256), (0.0051, 8), (0.0101, 0), (0.1, 0), (60.0, 0)],
)
def test_prefetch_is_half_of_what_the_pool_may_hold(run_time: float, prefetched: int) -> None:
    """Each of eight threads holds as many whole tasks as it starts in 10 ms; never more than 256 in all."""
    assert prefetch.max_in_flight(8, None, run_time, None) == 8 + prefetched


def test_long_running_tasks_stop_the_prefetch_although_recent_ones_were_short() -> None:
    """The forecast believes the tasks that run now more than the ones that ran before."""
    assert prefetch.max_in_flight(8, None, 0.0001, 1.0) == 8


def test_prefetch_stops_after_release() -> None:
    assert prefetch.max_in_flight(8, None, 0.0001, None, recently_revoked=True) == 8


@pytest.mark.parametrize("recently_revoked", [False, True])
def test_a_fixed_prefetch_is_that_number_whatever_happens(recently_revoked: bool) -> None:
    assert prefetch.max_in_flight(4, 16, 60.0, 60.0, recently_revoked) == 20


def test_claim_size_excludes_in_flight_tasks() -> None:
    assert prefetch.room(20, 12, 0) == 8
    assert prefetch.room(20, 20, 0) == 0


def test_a_freed_thread_may_always_claim() -> None:
    """A cap that has collapsed below what is held does not stop a freed thread from reserving."""
    assert prefetch.room(8, 200, 2) == 2


def test_overheld_job_is_released_with_lower_priorities() -> None:
    """What is handed back never leaves a less urgent job behind that would overtake it."""
    assert prefetch.first_held_too_long([None, 0.99, 0.97, 0.995], 1.0) == 2
    assert prefetch.first_held_too_long([0.99, None, 0.985], 1.0) is None
    assert prefetch.first_held_too_long([], 1.0) is None


def test_isolated_outcomes_are_settled_immediately() -> None:
    """Outcomes that come 1 ms apart or more do not wait for company."""
    assert prefetch.outcomes_to_await(None, 100) is None
    assert prefetch.outcomes_to_await(0.001, 100) is None
    assert prefetch.outcomes_to_await(0.0001, 1) is None


def test_frequent_outcomes_wait_for_half_of_in_flight_tasks() -> None:
    """Outcomes that arrive close together are settled when half of the tasks in flight have finished."""
    assert prefetch.outcomes_to_await(0.0001, 264) == 132
    assert prefetch.outcomes_to_await(0.0001, 3) == 1


def test_smooth_follows_a_change_within_some_tens_of_values() -> None:
    """The average starts with the first value and has forgotten it after 50 others."""
    assert prefetch.smooth(None, 5.0, 3) == 5.0
    assert prefetch.smooth(1.0, 2.0, 1) == pytest.approx(1.1)
    assert prefetch.smooth(1.0, 2.0, 50) == pytest.approx(2.0, abs=0.01)


def test_smoothing_a_batch_is_smoothing_its_values_one_by_one() -> None:
    one_by_one: float | None = 1.0
    for _ in range(7):
        one_by_one = prefetch.smooth(one_by_one, 3.0, 1)
    assert one_by_one == pytest.approx(prefetch.smooth(1.0, 3.0, 7))


def test_short_jobs_wake_one_thread_and_long_jobs_wake_all() -> None:
    assert prefetch.threads_to_wake(100, 0.99) == 1
    assert prefetch.threads_to_wake(100, 0.5) == 100
    assert prefetch.threads_to_wake(100, None) == 100
    assert prefetch.threads_to_wake(0, 0.99) == 0


@pytest.mark.parametrize(("store_time", "prefetched"), [(0.0, 0), (0.001, 6), (0.005, 32), (1.0, 32)])
def test_prefetch_covers_two_store_calls_of_at_most_ten_milliseconds(store_time, prefetched):
    assert prefetch.max_in_flight(64, None, 0.02, None, store_time=store_time) == 64 + prefetched
