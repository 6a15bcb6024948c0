"""A server times its wake-ups by the clock of its store."""

import time
from contextlib import closing

import pytest

from taskmq import App
from taskmq._server.claims.driver import Claims
from taskmq._stores.base import Claim
from taskmq._utils.clock import SECOND, SystemClock
from taskmq.testing.clock import FakeClock
from tests.support.waiting import until
from tests.unit.server.suite import SteeredStore, stop_server


def teardown_module():
    stop_server()


@pytest.mark.parametrize("skew", [-600, 600])
def test_wake_up_for_a_delayed_task_comes_after_its_delay(skew, tmp_path, monkeypatch):
    wake_times = []
    monkeypatch.setattr(Claims, "_fell_due", lambda claims, lane: wake_times.append(time.monotonic()))
    with closing(App("memory://")) as app:
        app._store = SteeredStore(FakeClock(SystemClock().now() + skew * SECOND), tmp_path)
        app.ref("remind").using(delay=0.5).enqueue()
        claimed_at = time.monotonic()
        assert app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries == []
        until(lambda: wake_times)
    assert wake_times[0] - claimed_at >= 0.5
