"""Handlers that wait for other tasks or for their worker: errors, warnings and supported cases."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App, Retry
from taskmq.client import Client, Credentials
from tests.support.signals import TIMEOUT

pytestmark = pytest.mark.simulated

MakeSite = Callable[..., Any]
ONCE = Retry(max_attempts=1)


@pytest.mark.parametrize("call", ["drain", "stop", "join", "client"])
@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_blocking_call_in_coroutine_raises(site: MakeSite, pool: str, call: str) -> None:
    """A coroutine that would block on a worker or on a server's long poll gets an error immediately."""
    app: App = site().app
    token = "tmq_" + "0" * 16 + "_" + "a" * 43

    @app.task(retry=ONCE)
    async def blocks() -> None:
        if call == "client":
            with Client("http://127.0.0.1:9", Credentials(token=token)) as client:
                client.get_task("0" * 32, wait=5)
        getattr(worker, call)()

    handle = blocks.enqueue()
    worker = app.worker(pool=pool)  # named before the handler runs, which asks for it
    with worker:
        worker.drain(TIMEOUT)
    assert "would stop the worker's event loop" in (app.get(handle.id).error or "")


def test_finished_result_is_readable_in_coroutine(site: MakeSite) -> None:
    app: App = site().app

    @app.task
    def child() -> int:
        return 1

    @app.task(retry=ONCE)
    async def parent() -> int:
        handle = await child.aenqueue()
        return await handle.aresult() + handle.result()

    handle = parent.enqueue()
    with app.worker(pool="asyncio") as worker:
        assert worker.drain(TIMEOUT)
    assert handle.result(timeout=1) == 2


@pytest.mark.parametrize("own_loop", [False, True])
def test_a_thread_may_wait_and_is_warned_once(site: MakeSite, caplog: pytest.LogCaptureFixture, own_loop: bool) -> None:
    """A function may wait, also on a private event loop. A warning is logged once, and only for a shared queue."""
    app: App = site().app
    other_worker = app.worker(queues=["there"])

    async def waits(queue: str) -> int:
        return int(child.using(queue=queue).enqueue().result())

    @app.task
    def child() -> int:
        return 1

    @app.task(retry=ONCE)
    def parent(queue: str) -> int:
        return asyncio.run(waits(queue)) if own_loop else int(child.using(queue=queue).enqueue().result())

    handles = [parent.enqueue(queue) for queue in ("there", "default", "default")]
    with other_worker, app.worker(queues=["default"], concurrency=4) as worker:
        assert [handle.result(timeout=TIMEOUT) for handle in handles] == [1, 1, 1]
        assert worker.drain(TIMEOUT)
    log_messages = [record.getMessage() for record in caplog.records if "waits for the result" in record.getMessage()]
    assert len(log_messages) == 1
    assert "waits for the result of a task in queue default, which this worker also serves" in log_messages[0]


def test_doctor_detects_all_slots_waiting_for_subtasks(site: MakeSite) -> None:
    """When handlers that wait for subtasks have taken every place, ``doctor`` says so and names them."""
    deployment = site()
    app: App = deployment.app

    @app.task
    def child() -> int:
        return 1

    @app.task(name="parent")
    def parent() -> int:
        return child.enqueue().result()

    app.enqueue_many([parent.message(), parent.message()])
    with app.worker(concurrency=2, prefetch=0, grace=0):
        deployment.faulty.calls.wait_until(lambda _: len(deployment.faulty.answered("enqueue")) == 3, "two subtasks")
        findings = [finding for finding in app.doctor() if finding.check == "waits"]
    assert [finding.level for finding in findings] == ["error"]
    assert findings[0].text.startswith(
        "2 tasks wait in queue default, and every slot of its workers is taken by a handler"
    )
    assert "(parent)" in findings[0].text
    assert [finding for finding in app.doctor() if finding.check == "waits"] == []
