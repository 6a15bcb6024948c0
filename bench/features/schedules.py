"""Measure the cost of a schedule when many are due in the same minute, and one worker enqueues their tasks.

Each schedule has 100 entries in its history. The baseline enqueues as many tasks in batches of the same size. Claims of
other tasks are then measured, once while schedules fire and once while a process only computes.

python -m bench.features.schedules [STORE…] [SCHEDULES]
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from contextlib import closing
from multiprocessing import get_context

from msgspec.structs import replace

from bench.support.common import BODY, Median, acknowledge, alternate, claim, duration, fill, message, report, seconds
from bench.support.stores import NAMES, each_store, new_url
from taskmq._jobs.schedules.scheduler import BATCH, build_write, decide_due
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._rules import schedule as policy
from taskmq._rules.schedule import Cron, Decision, Definition
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq._stores.values.scheduling import WriteSchedule
from taskmq.testing.clock import FakeClock

NOON = 1_800_014_400_000_000
ROUNDS = 3
CLAIM_EVERY = 0.004


def writes(count: int) -> Iterator[WriteSchedule]:
    """Return daily schedules that have a history."""
    task = Message(id="", queue="q", handler="h", body=BODY)
    day = policy.DAY
    for number in range(count):
        schedule = policy.define(None, f"s{number}", Definition(task=task, trigger=Cron("0 12 * * *")), NOON - day)
        assert schedule is not None
        ended = [Decision("fired", NOON - day * n, NOON - day * n, 1, task=new_id()) for n in range(100, 0, -1)]
        schedule = schedule._replace(state=replace(policy.with_decisions(schedule.state, ended), at=NOON - day))
        yield build_write(None, schedule.name, schedule, NOON, ())


def make_due(store: Store, count: int) -> None:
    """Create this many schedules that are due."""
    all_writes = list(writes(count))
    for start in range(0, count, BATCH):
        store.write_schedules(all_writes[start : start + BATCH])


def decide_all(url: str) -> None:
    """Fire the due schedules, as a worker does."""
    with closing(open_store(url, clock=FakeClock(NOON + 1))) as store:
        while decide_due(store).more:
            pass


def compute(done: float) -> None:
    """Keep a core busy until the given time."""
    while time.time() < done:
        pass


def claims_meanwhile(store: str, count: int) -> tuple[float, float]:
    """Return the median seconds of a claim while another process computes, and while it runs schedules."""
    url = new_url(store)
    with (
        closing(open_store(url, clock=FakeClock(NOON + 1))) as opened,
        ProcessPoolExecutor(1, get_context("spawn")) as other,
    ):
        other.submit(decide_all, url).result()  # it has started and imported all it needs
        make_due(opened, count)
        fill(opened, 20_000, lambda _: message("w"))

        def time_claim() -> float:
            time.sleep(CLAIM_EVERY)
            took = time.perf_counter()
            deliveries = claim(opened, 1, "w")
            took = time.perf_counter() - took
            acknowledge(opened, deliveries)
            return took

        def claim_time_during(work: Future[None]) -> float:
            claims = []
            while not work.done():
                claims.append(time_claim())
            work.result()
            return statistics.median(claims)

        quiet = claim_time_during(other.submit(compute, time.time() + 3))
        busy = claim_time_during(other.submit(decide_all, url))
        assert opened.stats(["q"])[0].ready == count
        return quiet, busy


def measure(store: str, count: int) -> None:
    """Report the time per schedule."""

    def enqueue() -> float:
        with closing(open_store(new_url(store))) as opened:
            return seconds(lambda: fill(opened, count, lambda _: message(), BATCH)) / count

    def decide() -> float:
        with closing(open_store(new_url(store), clock=FakeClock(NOON + 1))) as opened:
            make_due(opened, count)

            def all_of_them() -> None:
                while decide_due(opened).more:
                    pass

            took = seconds(all_of_them)
            assert opened.stats(["q"])[0].ready == count
            return took / count

    bare, decided = alternate([enqueue, decide], ROUNDS)
    report("one of many due schedules, relative to an enqueue", NAMES[store], decided, duration, decided.over(bare))
    quiet, busy = map(Median, zip(*(claims_meanwhile(store, count) for _ in range(ROUNDS)), strict=True))
    report("a claim meanwhile, relative to one when none falls due", NAMES[store], busy, duration, busy.over(quiet))


if __name__ == "__main__":
    each_store(measure, 10_000)
