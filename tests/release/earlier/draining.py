"""Run the checkout on a recording that has been loaded and migrated."""

import time
from functools import partial

import pytest

from taskmq import App
from taskmq._stores.registry import open_store
from tests.release.earlier.commits import is_at_least
from tests.release.earlier.expectations import CHECKS, check_encrypted_task
from tests.release.earlier.recordings import Facts
from tests.release.earlier.shop import DELAY, ENCRYPTION_KEY, Shop
from tests.release.earlier.storing import QUEUES, TIMEOUT
from tests.support.waiting import until


class ShiftedClock:
    """A clock that starts at a given time, and then runs at real speed."""

    def __init__(self, now: int) -> None:
        self._offset = now - time.monotonic_ns() // 1000

    def now(self) -> int:
        return time.monotonic_ns() // 1000 + self._offset

    def advance(self, seconds: int) -> None:
        self._offset += seconds * 1_000_000


def set_clock(monkeypatch: pytest.MonkeyPatch, facts: Facts) -> ShiftedClock:
    """Let the stores of apps and servers continue shortly after a recording, when its delays and leases have ended."""
    clock = ShiftedClock(facts["time"])
    clock.advance(DELAY + 1)
    for module in ("taskmq.app", "taskmq._server.stores"):
        monkeypatch.setattr(f"{module}.open_store", partial(open_store, clock=clock))
    return clock


def drain_and_check(release: str, url: str, facts: Facts, clock: ShiftedClock) -> None:
    """Finish the tasks of a release, and raise AssertionError if a result is wrong."""
    has_inbox = is_at_least(release, "2.0") and not url.startswith("unix:")
    with App(url, inbox="shop_inbox" if has_inbox else None) as app:
        shop = Shop(app, release, is_recording=False)
        shop.ids = facts["ids"]
        if shop.has("1.1"):
            with App(url, namespace="encrypted", encryption_keys=[ENCRYPTION_KEY]) as encrypting_app:
                check_encrypted_task(shop, encrypting_app)
        checks = [check(shop) for first_release, check in CHECKS.items() if shop.has(first_release)]
        for seconds in (0, 3700):  # the second phase begins when the hourly rates, budgets and schedules have renewed
            conditions = {check.__name__: next(check) for check in checks}
            clock.advance(seconds)
            with app.worker(queues=QUEUES, concurrency=1) as worker:
                for name, condition in conditions.items():
                    until(condition or (lambda: True), f"the condition of {name} never holds", TIMEOUT)
                assert worker.drain(TIMEOUT)
        for check in checks:
            assert next(check, "finished") == "finished"
