"""The asyncio pool, with coroutines that wait, block, are cancelled or manipulate their asyncio task."""

import asyncio
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any

import pytest

from taskmq import App, Retry, TaskState, current
from taskmq._stores.base import Claim, Maintain
from tests.support.signals import TIMEOUT, Gate, Record

pytestmark = pytest.mark.simulated

SHORT_LEASE = 1.5
MakeSite = Callable[..., Any]
mark: ContextVar[str] = ContextVar("mark", default="none")


def test_a_handler_that_blocks_the_loop_loses_no_lease(site: MakeSite) -> None:
    """A coroutine that blocks for many leases keeps its lease, and those of the coroutines it holds up."""
    deployment = site(lease=SHORT_LEASE)
    app: App = deployment.app
    gate, waits = Gate(), Record[int]()

    @app.task
    async def waiting() -> None:
        waits.add(1)
        await asyncio.sleep(0.001)

    @app.task
    async def blocking() -> None:
        gate.pass_through()

    handles = [waiting.enqueue(), blocking.enqueue(), waiting.enqueue()]
    with app.worker(pool="asyncio", prefetch=8) as worker:
        gate.arrivals.wait()
        time.sleep(3 * SHORT_LEASE)
        app.store.maintain(Maintain())
        assert app.store.claim(Claim(queues=("default",), limit=5, worker="other")).deliveries == []
        gate.open()
        assert worker.drain(TIMEOUT)
    assert [(app.get(handle.id).epoch, app.get(handle.id).attempt) for handle in handles] == [(1, 1)] * 3


def test_coroutines_wait_together_up_to_the_concurrency(site: MakeSite) -> None:
    app: App = site().app
    peak = 0
    running = 0
    together = Record[int]()

    @app.task
    async def work() -> None:
        nonlocal peak, running
        running += 1
        peak = max(peak, running)
        if running == 5:
            together.add(1)
        await asyncio.sleep(0.005)
        running -= 1

    app.enqueue_many([work.message() for _ in range(40)])
    with app.worker(pool="asyncio", concurrency=5) as worker:
        together.wait()
        assert worker.drain(TIMEOUT)
    assert peak == 5


@pytest.mark.parametrize("waits", [False, True])
def test_each_coroutine_has_its_own_context_and_one_task(site: MakeSite, waits: bool) -> None:
    """What one sets in a ContextVar the next does not see; current() and the asyncio task are the same to the end."""
    app: App = site().app

    @app.task
    async def work(name: str) -> list[Any]:
        before, task = mark.get(), asyncio.current_task()
        mark.set(name)
        async with asyncio.timeout(60):
            if waits:
                await asyncio.sleep(0)
        same = asyncio.current_task() is task and task is not None
        inner = await asyncio.create_task(_marked()) if waits else mark.get()
        return [before, mark.get(), inner, same, current().task_id]

    handles = [work.enqueue(str(n)) for n in range(20)]
    with app.worker(pool="asyncio", concurrency=3) as worker:
        assert worker.drain(TIMEOUT)
    for n, handle in enumerate(handles):
        assert handle.result(timeout=1) == ["none", str(n), str(n), True, handle.id]


async def _marked() -> str:
    return mark.get()


def test_inner_timeout_does_not_end_task(site: MakeSite) -> None:
    """``asyncio.timeout`` around the first wait of a handler ends that wait and nothing else."""
    app: App = site().app

    @app.task
    async def work() -> str:
        try:
            async with asyncio.timeout(0.001):
                await asyncio.Event().wait()
        except TimeoutError:
            await asyncio.sleep(0)
        return "went on"

    handle = work.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    assert handle.result(timeout=1) == "went on"


def test_a_coroutine_over_its_timeout_is_stopped(site: MakeSite) -> None:
    app: App = site().app

    @app.task(timeout=0.01, retry=Retry(max_attempts=1))
    async def endless() -> None:
        await asyncio.Event().wait()

    handle = endless.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    task = app.get(handle.id)
    assert task.error == "TimeoutError: the attempt took longer than its timeout of 0.01 s"
    assert "in endless" in (task.traceback or "")
    assert "taskmq/_worker" not in (task.traceback or "")


def test_an_operator_s_cancel_ends_a_coroutine(site: MakeSite) -> None:
    app: App = site(lease=SHORT_LEASE).app
    arrivals, cleaned = Record[int](), Record[bool]()

    @app.task
    async def endless() -> None:
        arrivals.add(1)
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.001)
            cleaned.add(current().cancelled)

    handle = endless.enqueue()
    with app.worker(pool="asyncio") as worker:
        arrivals.wait()
        app.store.cancel([handle.id])
        assert cleaned.wait() == [True]
        assert worker.drain(TIMEOUT)
    assert app.get(handle.id).state is TaskState.CANCELLED


def test_a_coroutine_is_cancelled_when_grace_is_over(site: MakeSite) -> None:
    app: App = site().app
    arrivals, cancelled = Record[int](), Record[int]()

    @app.task
    async def endless() -> None:
        arrivals.add(1)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.add(1)
            raise

    handles = [endless.enqueue() for _ in range(3)]
    with app.worker(pool="asyncio") as worker:
        arrivals.wait(3)
        worker.stop(grace=0)
    assert cancelled.wait(3) == [1, 1, 1]
    assert {app.get(handle.id).state for handle in handles} == {TaskState.QUEUED}


def test_plain_functions_do_not_block_the_loop(site: MakeSite) -> None:
    """A plain function runs in a separate thread, so coroutines continue while it waits for one of them."""
    app: App = site().app
    gate = Gate()

    @app.task
    def plain() -> str:
        gate.pass_through()
        return threading.current_thread().name

    @app.task
    async def opening() -> str:
        gate.open()
        return threading.current_thread().name

    handles = [plain.enqueue() for _ in range(4)]
    with app.worker(pool="asyncio") as worker:
        gate.arrivals.wait(4)
        last = opening.enqueue()
        assert worker.drain(TIMEOUT)
    names = {handle.result(timeout=1) for handle in handles}
    assert len(names) == 4
    assert all(name.startswith("taskmq-handler-") for name in names)
    assert last.result(timeout=1) == "taskmq-loop"


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), GeneratorExit()], ids=repr)
@pytest.mark.parametrize("waits", [False, True])
def test_an_exit_ends_its_task_and_not_the_loop(site: MakeSite, error: BaseException, waits: bool) -> None:
    app: App = site().app

    @app.task
    async def leave() -> None:
        if waits:
            await asyncio.sleep(0)
        raise error

    @app.task
    async def stay() -> str:
        return "here"

    exited, stayed = leave.enqueue(), stay.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    assert app.get(exited.id).state is TaskState.FAILED
    assert stayed.result(timeout=1) == "here"


@pytest.mark.parametrize("waits", [False, True])
def test_a_coroutine_that_cancels_its_own_task_cancels_no_other(site: MakeSite, waits: bool) -> None:
    app: App = site().app

    @app.task(retry=Retry(max_attempts=1))
    async def meddle() -> None:
        if waits:
            await asyncio.sleep(0)
        task = asyncio.current_task()
        assert task is not None
        task.cancel()

    @app.task(retry=Retry(max_attempts=1))
    async def innocent() -> str:
        await asyncio.sleep(0)
        return "unharmed"

    handles = []
    for _ in range(5):
        meddle.enqueue()
        handles.append(innocent.enqueue())
    with app.worker(pool="asyncio", concurrency=1) as worker:
        assert worker.drain(TIMEOUT)
    assert [handle.result(timeout=1) for handle in handles] == ["unharmed"] * 5


def test_an_exit_in_a_background_task_leaves_the_loop_running(site: MakeSite, caplog: pytest.LogCaptureFixture) -> None:
    app: App = site().app
    background_tasks = []

    async def leave() -> None:
        raise SystemExit(1)

    @app.task
    async def work(leaves: bool) -> str:
        if leaves:
            background_tasks.append(asyncio.create_task(leave()))
            await asyncio.sleep(0)
        return "done"

    work.enqueue(True)
    with app.worker(pool="asyncio", concurrency=2) as worker:
        assert worker.drain(TIMEOUT)
        assert work.enqueue(False).result(timeout=TIMEOUT) == "done"
        assert worker.drain(TIMEOUT)
    assert "SystemExit escaped from a task" in caplog.text
    assert isinstance(background_tasks[0].exception(), SystemExit)


def test_background_tasks_are_cancelled_at_shutdown(site: MakeSite) -> None:
    app: App = site().app
    ended = Record[str]()
    background_tasks = []

    async def background() -> None:
        try:
            await asyncio.Event().wait()
        finally:
            ended.add("cancelled")

    @app.task
    async def work() -> None:
        background_tasks.append(asyncio.create_task(background()))
        await asyncio.sleep(0)

    work.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    assert ended.items == ["cancelled"]


def test_last_attempts_of_coroutines_are_marked_first(site: MakeSite) -> None:
    """With max_attempts=1 the store knows of the start before the coroutine does anything."""
    app: App = site().app
    seen: list[bool] = []

    @app.task(retry=Retry(max_attempts=1))
    async def once() -> None:
        seen.append(app.get(current().task_id).started_at is not None)
        await asyncio.sleep(0)

    app.enqueue_many([once.message() for _ in range(50)])
    with app.worker(pool="asyncio", concurrency=7, prefetch=8) as worker:
        assert worker.drain(TIMEOUT)
    assert seen == [True] * 50


def test_ordered_coroutines_wait_for_one_another(site: MakeSite) -> None:
    app: App = site().app
    order: dict[str, list[int]] = defaultdict(list)
    running: dict[str, int] = defaultdict(int)

    @app.task
    async def note(code: str, number: int) -> None:
        running[code] += 1
        assert running[code] == 1
        await asyncio.sleep(0)
        order[code].append(number)
        running[code] -= 1

    app.enqueue_many([note.using(ordered_by=code).message(code, n) for n in range(60) for code in "abc"])
    with app.worker(pool="asyncio", prefetch=64) as worker:
        assert worker.drain(20)
        assert worker.stats.failed == 0
    assert all(order[code] == list(range(60)) for code in "abc")
