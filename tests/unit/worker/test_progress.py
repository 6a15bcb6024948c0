"""Progress reports, and how soon and how often they are stored."""

import math
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App, Context, Dead, InvalidArgument, current
from taskmq._model.envelope import Envelope
from taskmq._model.message import Delivery
from taskmq.state import Progress
from tests.support.faulty import Faulty
from tests.support.signals import Gate, Record

pytestmark = pytest.mark.simulated

MakeSite = Callable[..., Any]


def told(faulty: Faulty) -> list[Progress]:
    """The progress that was sent, in order."""
    return [
        item.progress
        for call in faulty.answered("extend")
        for item in call.params[0].items
        if item.progress is not None
    ]


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
def test_progress_is_sent_long_before_the_next_heartbeat(site: MakeSite, pool: str) -> None:
    """The latest of many reports reaches the store while the task runs, in one message."""
    deployment = site(lease=3600)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> None:
        for step in range(10_001):
            current().progress(step, 10_000, "nearly" if step == 10_000 else None)
        gate.pass_through()

    work.enqueue()
    with app.worker(pool=pool) as worker:
        gate.arrivals.wait()
        deployment.faulty.calls.wait_until(
            lambda _: Progress(10_000, 10_000, "nearly") in told(deployment.faulty), "the progress"
        )
        assert len(told(deployment.faulty)) <= 2
        gate.open()
        assert worker.drain(10)


def test_progress_is_sent_about_once_a_second(site: MakeSite) -> None:
    """A handler that reports all the time costs the store one call a second, and each has something new."""
    deployment = site(lease=3600)
    app: App = deployment.app
    stop = Record[int]()

    @app.task
    async def work() -> None:
        import asyncio

        step = 0
        while not stop.items:
            step += 1
            current().progress(step)
            await asyncio.sleep(0.001)

    work.enqueue()
    with app.worker() as worker:
        deployment.faulty.calls.wait_until(lambda _: len(told(deployment.faulty)) >= 3, "three reports")
        stop.add(1)
        assert worker.drain(10)
    amounts = [progress.done for progress in told(deployment.faulty)]
    assert amounts == sorted(set(amounts))


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio"])
def test_final_progress_is_stored(site: MakeSite, pool: str) -> None:
    app: App = site(lease=3600).app

    @app.task
    def work(number: int) -> None:
        current().progress(number)
        current().progress(number, 100, "done")
        if number % 2:
            raise Dead("odd")

    handles = app.enqueue_many([work.message(number) for number in range(20)])
    with app.worker(pool=pool) as worker:
        assert worker.drain(10)
    assert [handle.info().progress for handle in handles] == [Progress(n, 100, "done") for n in range(20)]


def test_progress_that_could_not_be_sent_is_sent_later(site: MakeSite) -> None:
    deployment = site(lease=3600)
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work() -> None:
        current().progress(1)
        gate.pass_through()

    deployment.faulty.fail("extend")
    work.enqueue()
    with app.worker() as worker:
        deployment.faulty.faults.wait()
        deployment.faulty.heal()
        deployment.faulty.calls.wait_until(lambda _: Progress(1.0) in told(deployment.faulty), "the progress")
        gate.open()
        assert worker.drain(10)


def test_the_progress_of_ended_tasks_is_forgotten(site: MakeSite) -> None:
    deployment = site()
    app: App = deployment.app
    gate = Gate()

    @app.task
    def work(last: bool) -> None:
        current().progress(1)
        if last:
            gate.pass_through()

    app.enqueue_many([work.message(False) for _ in range(50)])
    work.enqueue(True)
    with app.worker(concurrency=1) as worker:
        gate.arrivals.wait()
        deployment.faulty.calls.wait_until(lambda _: told(deployment.faulty), "the progress of the last")
        gate.open()
        assert worker.drain(10)
    assert not worker._progress.pending()


def context(report: Any = None) -> Context:
    delivery = Delivery(
        id="t", queue="q", handler="h", body=b"", priority=0, attempt=1, max_attempts=3, epoch=1, lease_until=0, lease=1
    )
    return Context(delivery, Envelope(), report)


@pytest.mark.parametrize(
    "arguments",
    [
        (-1,),
        (math.nan,),
        (math.inf,),
        ("1",),
        (True,),
        (None,),
        (1, -1),
        (1, math.inf),
        (1, 2, "x" * 257),
        (1, 2, 3),
    ],
    ids=str,
)
def test_invalid_progress_is_rejected(arguments: tuple[Any, ...]) -> None:
    with pytest.raises(InvalidArgument, match="progress"):
        context().progress(*arguments)


def test_progress_keeps_reported_values() -> None:
    reports: list[Progress] = []
    task_context = context(lambda _, progress: reports.append(progress))
    task_context.progress(3)
    task_context.progress(3, 2, "x" * 256)
    assert reports == [Progress(3.0), Progress(3.0, 2.0, "x" * 256)]
