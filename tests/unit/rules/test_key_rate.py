"""A key's token bucket never allows too many starts and never wastes a token."""

from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskmq._model.message import Message
from taskmq._model.queue import Limit, Rate
from taskmq._rules import key_rate
from taskmq._rules.window import Window

SECOND = 1_000_000
rates = st.builds(
    Rate, count=st.integers(1, 9), per=st.sampled_from([0.7, 1.0, 10.0]), burst=st.one_of(st.none(), st.integers(1, 9))
)
pauses = st.lists(st.integers(0, 3 * SECOND), min_size=1, max_size=40)


def _greedy(rate: Rate, pauses: list[int]) -> tuple[list[int], list[int]]:
    """Start every allowed task at each poll. Return the times of the starts and of the polls."""
    now, booked, starts, looks = 5 * SECOND, 0, [], []
    for pause in pauses:
        now += pause
        looks.append(now)
        while key_rate.tokens(rate, booked, now) > 0:
            booked = key_rate.book(rate, booked, now)
            starts.append(now)
    return starts, looks


@given(rates, pauses)
def test_no_window_has_more_starts_than_the_rate_allows(rate: Rate, pauses: list[int]) -> None:
    """In any interval t at most burst + t * count / per tasks start, regardless of when claims occur."""
    starts, _ = _greedy(rate, pauses)
    for first, begin in enumerate(starts):
        for last in range(first, len(starts)):
            allowed = key_rate.burst(rate) + (starts[last] - begin) * rate.count / rate.per_us
            assert last - first + 1 <= allowed


@given(rates, pauses)
def test_reported_time_is_that_of_next_token(rate: Rate, pauses: list[int]) -> None:
    booked, now = 0, 5 * SECOND
    for pause in pauses:
        now += pause
        opens_at = key_rate.opens_at(rate, booked, now)
        if opens_at is not None:
            assert key_rate.tokens(rate, booked, opens_at - 1) == 0 < key_rate.tokens(rate, booked, opens_at)
        booked = key_rate.book(rate, booked, now)
        if key_rate.tokens(rate, booked, now) < 0:  # this one did not ask
            return


@pytest.mark.parametrize("count", [1, 3, 100, 1000, 1_000_000])
def test_window_never_allows_more_than_its_size_and_loses_little(count: int) -> None:
    chance, period = Random(count), 1_000_000
    window, now, starts = Window(count, period), 1_800_000_000_000_000, []
    for _ in range(600):
        now += chance.randrange(period // 20)
        started = min(window.tokens(now), chance.randint(1, count // 4 + 1))
        if started:
            window = window.add(started, now)
            starts.append((now, started))
        assert sum(n for at, n in starts if at > now - period) <= count
        assert window.starts < 2**53
    assert sum(n for _, n in starts) >= 0.5 * count * (now - starts[0][0]) / period


def test_string_rate_matches_the_idempotency_keys_of_earlier_releases() -> None:
    def digest(rate: Rate | str) -> str:
        return Message(id="", queue="q", handler="h", body=b"{}", limit=Limit("k", rate=rate)).digest()

    assert digest("100/m") == digest(Rate(count=100, per=60.0)) != digest(Rate(count=100, per=60.0, burst=5))
    assert not Rate(count=100, per=60.0).is_window


@pytest.mark.parametrize(
    ("rate", "slots", "duration"),
    [("10/s", 1, 5_000), ("10/s", 4, 200_000), ("100/s", 8, 1_000), ("100/s", 32, 100_000), ("100/m", 10, 200_000)],
)
def test_backlog_runs_at_the_rate_with_few_worker_slots(rate, slots, duration):
    random, limit = Random(1), Rate.parse(rate)
    window, now, starts = Window.of(limit), 1_800_000_000_123_456, []
    free_at = [now] * slots
    while len(starts) <= 100 * limit.count:
        now = max(now, min(free_at))
        claimed = [slot for slot in range(slots) if free_at[slot] <= now][: window.tokens(now)]
        for slot in claimed:
            free_at[slot] = now + duration
            starts.append(now)
        window = window.add(len(claimed), now) if claimed else window
        now = now + 500 if claimed else window.room_at(1) + random.randrange(500, 3000)
    assert (
        min(following - earlier for earlier, following in zip(starts, starts[limit.count :], strict=False))
        > limit.period_us
    )
    assert 100 * limit.period_us / (starts[100 * limit.count] - starts[0]) >= 0.98
