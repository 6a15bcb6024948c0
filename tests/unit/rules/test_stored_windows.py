"""The starts in a sliding window that version 1.0.0 has stored still count for a whole period."""

import secrets
from contextlib import closing
from random import Random

import pytest

from taskmq._model.queue import Limit, Rate
from taskmq._rules import key_rate, queue_rate
from taskmq._rules.window import Window
from taskmq._stores.base import Claim
from taskmq._stores.registry import open_store
from taskmq.testing.clock import FakeClock
from tests.stores.redis.helpers import enqueue
from tests.support.servers import redis_server

NOW = 1_800_000_000_000_000
LAYOUTS = {"10/s": (1_150_000, 88_462), "100/s": (1_150_000, 191_667), "100/m": (60_500_000, 10_083_334)}
"""The period and the slot width that version 1.0.0 used for each rate."""


def stored_window(text, seed):
    """Return the times of a period's starts, and the window in which version 1.0.0 stored them."""
    random, rate, (period, width) = Random(seed), Rate.parse(text), LAYOUTS[text]
    first = NOW + random.randrange(10**9)
    starts = sorted(first + random.randrange(rate.period_us) for _ in range(rate.count))
    digits = sum((rate.count + 1) ** (starts[-1] // width - start // width) for start in starts)
    return starts, Window(rate.count, period, digits, starts[-1])


def assert_rate_holds(rate, starts, claim):
    """Call ``claim`` with the times of the next two periods. It returns how many tasks have started."""
    for now in range(starts[-1], starts[-1] + 2 * rate.period_us, rate.period_us // 50):
        starts += [now] * claim(now)
    assert len(starts) >= 2 * rate.count
    assert all(
        following - earlier >= rate.period_us for earlier, following in zip(starts, starts[rate.count :], strict=False)
    )


@pytest.mark.parametrize("text", LAYOUTS)
@pytest.mark.parametrize("seed", range(5))
def test_queue_window(text, seed):
    rate, (starts, window) = Rate.parse(text), stored_window(text, seed)
    state = [window.starts, window.last]

    def claim(now):
        count = queue_rate.tokens(rate, *state, now)
        state[:] = queue_rate.take(rate, *state, now, count)
        return count

    assert_rate_holds(rate, starts, claim)


@pytest.mark.parametrize("text", LAYOUTS)
@pytest.mark.parametrize("seed", range(5))
def test_key_window(text, seed):
    rate, (starts, window) = Rate.parse(text), stored_window(text, seed)
    windows = [window]

    def claim(now):
        count = key_rate.tokens(rate, 0, now, windows)
        for _ in range(count):
            windows[:] = key_rate.count_start(rate, windows, now)
        return count

    assert_rate_holds(rate, starts, claim)


@pytest.mark.parametrize("text", LAYOUTS)
def test_key_window_on_redis(text):
    rate, (starts, window), clock = Rate.parse(text), stored_window(text, 1), FakeClock(NOW)
    with closing(open_store(redis_server().url(f"{secrets.token_hex(4)}:"), clock=clock)) as store:
        clock.advance((window.last - NOW) / 1e6)
        store._runner.command("SET", store._at_queue("q").rated("k"), "0\n{},{},{},{} ".format(*window))
        enqueue(store, 2 * rate.count, limit=Limit("k", rate=text))

        def claim(now):
            clock.advance((now - clock.now()) / 1e6)
            return len(store.claim(Claim(queues=["q"], limit=rate.count, worker="w", lease=10**9)).deliveries)

        assert_rate_holds(rate, starts, claim)
