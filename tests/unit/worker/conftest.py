"""Fixtures for apps on a memory store that injects failures and records calls."""

from collections.abc import Callable, Iterator
from typing import Any

import pytest

from taskmq import App
from taskmq._stores.registry import open_store
from taskmq._utils.clock import Clock
from taskmq.testing.clock import FakeClock
from tests.support.faulty import Faulty


class Site:
    """An app, the faulty store below it, and the clock of that store."""

    def __init__(self, clock: Clock | None, **settings: Any) -> None:
        self.faulty = Faulty(open_store("memory://", clock=clock))
        self.app = App("memory://", **settings)
        self.faulty.configure_queues(self.app.config.queues)
        self.app._store = self.faulty.store


@pytest.fixture
def clock() -> FakeClock:
    """Return a fake clock."""
    return FakeClock()


@pytest.fixture
def site() -> Iterator[Callable[..., Site]]:
    """Return a factory for apps, which are closed after the test."""
    sites: list[Site] = []

    def make(clock: Clock | None = None, **settings: Any) -> Site:
        sites.append(Site(clock, **settings))
        return sites[-1]

    yield make
    for created_site in sites:
        created_site.app.close()


@pytest.fixture
def frequent_heartbeats(monkeypatch: pytest.MonkeyPatch) -> None:
    """Renew the default lease every 30 ms, for tests in real time. A short lease would expire on a busy machine."""
    monkeypatch.setattr("taskmq._worker.claiming.heartbeat.BEATS_PER_LEASE", 1000)
