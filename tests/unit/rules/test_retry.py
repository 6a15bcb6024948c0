import math
from datetime import timedelta
from random import Random
from typing import Any

import pytest

from taskmq import InvalidArgument, Retry

SECOND = 1_000_000


def delays(policy: Retry, attempts: int) -> list[float]:
    return [policy.delay(attempt, Random(1)) / SECOND for attempt in range(1, attempts + 1)]


def test_exponential_delays_double_up_to_the_cap() -> None:
    assert delays(Retry(base=1, cap=10, jitter=False), 6) == [1, 2, 4, 8, 10, 10]


def test_linear_delays_grow_by_the_base() -> None:
    assert delays(Retry(backoff="linear", base=2, cap=7, jitter=False), 5) == [2, 4, 6, 7, 7]


def test_fixed_delays_stay_the_same() -> None:
    assert delays(Retry(backoff="fixed", base=2.5, jitter=False), 3) == [2.5, 2.5, 2.5]


@pytest.mark.parametrize("backoff", ["exponential", "linear", "fixed"])
@pytest.mark.parametrize("base", [0, 1e-6, 1.0, 86400])
def test_the_thousandth_attempt_overflows_nothing(backoff: Any, base: float) -> None:
    assert 0 <= Retry(backoff=backoff, base=base, cap=86400).delay(1000, Random(1)) <= 86400 * SECOND


def test_full_jitter_draws_evenly_from_nothing_to_the_delay() -> None:
    rng = Random(7)
    drawn = [Retry(base=10).delay(1, rng) / SECOND for _ in range(2000)]
    assert 0 <= min(drawn) < 0.1
    assert 9.9 < max(drawn) <= 10
    assert math.isclose(sum(drawn) / len(drawn), 5, rel_tol=0.05)


def test_a_delay_is_whole_microseconds() -> None:
    delay = Retry(base=1 / 3, jitter=False).delay(1, Random(1))
    assert (type(delay), delay) == (int, 333_333)


def test_durations_may_be_written_as_text_or_timedelta() -> None:
    policy = Retry(base="250ms", cap=timedelta(minutes=2), jitter=False)
    assert (policy.delay(1, Random()), policy.cap_s) == (250_000, 120.0)


def test_never_list_overrides_on_list() -> None:
    policy = Retry(on=(OSError, ValueError), never=(FileNotFoundError,))
    assert policy.retries(ConnectionError())
    assert policy.retries(ValueError())
    assert not policy.retries(FileNotFoundError())
    assert not policy.retries(KeyError())


def test_default_retries_exceptions_but_not_exits() -> None:
    assert Retry().retries(RuntimeError())
    assert not Retry().retries(SystemExit())
    assert not Retry().retries(KeyboardInterrupt())


@pytest.mark.parametrize(
    "wrong",
    [
        {"max_attempts": 0},
        {"max_attempts": 1001},
        {"max_attempts": 3.0},
        {"max_attempts": True},
        {"backoff": "random"},
        {"base": -1},
        {"base": math.nan},
        {"base": "soon"},
        {"cap": 86401},
        {"cap": None},
        {"jitter": 1},
        {"on": ValueError},
        {"on": [ValueError]},
        {"on": ("ValueError",)},
        {"never": (int,)},
    ],
    ids=str,
)
def test_values_outside_their_range_are_refused(wrong: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(wrong))):
        Retry(**wrong)


@pytest.mark.parametrize(
    ("policy", "members", "is_retried"),
    [
        (Retry(on=(OSError,)), [ConnectionError(), ExceptionGroup("inner", [TimeoutError()])], True),
        (Retry(on=(OSError,)), [ConnectionError(), ValueError()], False),
        (Retry(on=(ExceptionGroup,)), [ValueError()], True),
        (Retry(never=(ValueError,)), [ConnectionError(), ExceptionGroup("inner", [ValueError()])], False),
        (Retry(never=(ValueError,)), [ConnectionError()], True),
        (Retry(never=(ExceptionGroup,)), [ConnectionError()], False),
    ],
)
def test_policy_applies_to_the_members_of_a_group(policy: Retry, members: list[Exception], is_retried: bool) -> None:
    assert policy.retries(ExceptionGroup("calls", members)) is is_retried
