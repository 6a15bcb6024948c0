"""The queue history that dashboards record together in the store."""

import subprocess
import sys
from itertools import pairwise
from pathlib import Path

import pytest

from taskmq import App
from taskmq._stores.base import Totals
from taskmq._stores.sql.sqlite.memory import MemoryStore
from taskmq.testing.clock import FakeClock
from taskmq.web.charts import path
from taskmq.web.history import HOURS, WEEK, History, Point, Sample, sample, series
from taskmq.web.snapshot import Shared, Snapshot
from tests.support.guarded import GuardedProcess
from tests.support.waiting import until
from tests.unit.web.shop import worker


class Dashboards:
    """Several over one store, which look at it whenever the test says so."""

    def __init__(self) -> None:
        self.clock = FakeClock()
        self.store = MemoryStore(self.clock)
        self.open = [self.another(), self.another()]

    def another(self) -> History:
        """A new process, which knows nothing yet."""
        return History(self.store, Shared(lambda: Snapshot.read(self.store)))

    def advance(self, seconds: int) -> None:
        """Advance the clock by the given seconds."""
        for _ in range(seconds // 15):
            self.clock.advance(15)
            for dashboard in self.open:
                dashboard._snapshots.forget()
                dashboard.tick()


def test_one_dashboard_writes_history_with_failover() -> None:
    """Each sample is written once, and another dashboard takes over from a dead writer before a chart has a gap."""
    dashboards = Dashboards()
    dashboards.advance(600)
    assert len(dashboards.another().samples(HOURS)) == 40
    del dashboards.open[0]
    dashboards.advance(600)
    moments = [sample.at for sample in dashboards.another().samples(HOURS)]
    assert max(b - a for a, b in pairwise(moments)) <= 45_000_000
    drawn = path([(at, 1.0) for at in moments], moments[0], moments[-1] - moments[0], 2, HOURS.every)
    assert drawn.line.count("M") == 1


def test_old_samples_are_overwritten() -> None:
    """A ring holds three hours in steps of 15 seconds, the other one a week in steps of five minutes."""
    dashboards = Dashboards()
    dashboards.advance(4 * 3600)
    assert len(dashboards.open[0]._samples[HOURS]) == 721, "even without a viewer"
    for dashboard in (dashboards.open[0], dashboards.another()):
        assert len(dashboard.samples(HOURS)) in (720, 721)
        assert len(dashboard.samples(WEEK)) == 49


def test_history_is_recorded_without_visitors(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path / 'shop.db'}"
    arguments = ["--url", url, "--listen", "127.0.0.1:0"]
    with (
        App(url) as app,
        GuardedProcess(
            [sys.executable, "-m", "taskmq", "web", *arguments], str(tmp_path), stdout=subprocess.PIPE
        ) as web,
    ):
        until(lambda: any(app.store.samples([HOURS.slot(app.store.now() - HOURS.every * ago) for ago in range(4)])))
        web.terminate()


def test_totals_include_unnamed_queue_counts() -> None:
    """Attempts of workers with very many queues are missing in no total."""
    earlier, now = (
        Snapshot(minute * 60_000_000, [], [worker(totals={"": Totals(succeeded=minute * 7, failed=minute)})])
        for minute in (1, 3)
    )
    assert sample(earlier, now).total() == Point(succeeded=7, failed=1)


def test_a_sample_without_a_queue_is_a_gap_in_its_line() -> None:
    """Where a queue was not there yet, or was summed up with others, its line has no point, and not one at 0."""
    samples = [Sample(1, {"b": Point(4)}), Sample(2, {"a": Point(7), "b": Point(5)}), Sample(3, {"": Point(9)})]
    assert series(samples, "a") == [(2, Point(7))]
    assert series(samples) == [(1, Point(4)), (2, Point(12)), (3, Point(9))]


@pytest.mark.parametrize("text", ["", "{", '{"at":"x"}', '{"at":1,"queues":{"q":[1]}}'])
def test_a_broken_sample_is_a_gap(text: str) -> None:
    dashboards = Dashboards()
    dashboards.advance(60)
    dashboards.store.keep_sample(HOURS.slot(dashboards.clock.now()), text)
    assert len(dashboards.another().samples(HOURS)) == 3
