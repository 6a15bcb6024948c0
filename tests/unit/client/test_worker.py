"""The remote worker reconnects, renews leases in time, and loses no slot or task to a failing handler."""

import asyncio
import logging
import multiprocessing
import os
import signal
import ssl
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from taskmq._server.permissions import Grant
from taskmq._stores.common.server_store import FinishTask
from taskmq.client import AsyncClient, AsyncWorker, Client, Dead, Execution, InvalidArgument, PermissionDenied, Worker
from taskmq.client import connection as links
from taskmq.errors import TransportUnavailable
from tests.unit.server.kit import LOOPBACK, Running, Socket, running


@contextmanager
def working(server: Running, *queues: str, **handlers: Callable[[Execution], Any]) -> Iterator[tuple[Client, Worker]]:
    with Client(server.url, server.credentials()) as api:
        worker = Worker(api, queues or ["initial"], handlers=handlers)
        worker.start()
        yield api, worker
        worker.stop()


def ended(api: Client, handler: str, **fields: Any) -> Any:
    """A task of this handler, submitted and waited for."""
    created = api.submit_task(f"k-{handler}", queue="initial", handler=handler, **fields)
    return api.get_task(created.task_id, wait=15)


def test_a_worker_continues_after_a_graceful_restart_of_its_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(links, "INITIAL_BACKOFF", 0.1)
    monkeypatch.setattr(links, "MAX_BACKOFF", 0.1)
    with running(tmp_path) as first, working(first, a=lambda _: 1, b=lambda _: 2) as (api, worker):
        assert ended(api, "a").state == "SUCCEEDED"
        first.drain(0.1)
        first.stop()
        with running(tmp_path, http_addr=f"{LOOPBACK}:{first.port}"):
            assert ended(api, "b").result == 2
            assert worker.drain(5)
            assert worker._stopping.wait(5)
            worker.raise_failure()


def test_short_task_finish_does_not_wait_for_slow_task(tenant: Running) -> None:
    go = threading.Event()
    with Client(tenant.url, tenant.credentials()) as api:
        quick, _ = (api.submit_task(name, queue="initial", handler=name) for name in ("quick", "slow"))
        with Worker(api, ["initial"], 2, handlers={"quick": lambda _: None, "slow": lambda _: go.wait(60)}):
            state = api.get_task(quick.task_id, wait=15).state
            go.set()
    assert state == "SUCCEEDED"


def test_a_pattern_finds_queues_that_appear_later(tenant: Running) -> None:
    """Also where it covers none at first. Of other queues it takes nothing."""
    with working(tenant, "api.*", where=lambda execution: execution.task.queue) as (api, _):
        for queue in ("api.a", "mail", "api.b"):
            api.create_queue(queue)
        submitted = [api.submit_task(queue, queue=queue, handler="where") for queue in ("mail", "api.a", "api.b")]
        assert [api.get_task(task.task_id, wait=15).result for task in submitted[1:]] == ["api.a", "api.b"]
        assert api.get_task(submitted[0].task_id).state == "QUEUED"


@pytest.mark.parametrize("kind", [Worker, AsyncWorker])
def test_signal_to_forked_child_does_not_affect_worker(tenant: Running, kind: Any) -> None:
    """SIGTERM ends a process that a handler has forked; the worker takes its next task, and ends when it is told to."""
    codes: list[int | None] = []

    def helped(_: Execution) -> None:
        helper = multiprocessing.get_context("fork").Process(target=signal.pause)
        helper.start()
        helper.terminate()
        helper.join(10)
        codes.append(helper.exitcode)
        helper.kill()
        if len(codes) == 2:
            os.kill(os.getpid(), signal.SIGTERM)

    before = signal.getsignal(signal.SIGTERM)
    with Client(tenant.url, tenant.credentials()) as api:
        for key in "ab":
            api.submit_task(key, queue="initial", handler="helped")
        worker = kind(api, ["initial"], handlers={"helped": helped})
        asyncio.run(worker.run()) if kind is AsyncWorker else worker.run()
    assert codes == [-signal.SIGTERM] * 2
    assert signal.getsignal(signal.SIGTERM) is before


def test_a_lease_shorter_than_the_heartbeat_is_renewed_in_time(tenant: Running) -> None:
    tenant.http.post("/v1/queues", json={"name": "short", "lease_ms": 5000})
    renewed, running_now = threading.Event(), threading.Event()

    def long(execution: Execution) -> int:
        running_now.set()
        assert renewed.wait(3)
        return execution.task.epoch

    with working(tenant, "short", long=long) as (api, worker):
        send = worker._link.send

        def spy(message: dict[str, Any]) -> int | None:
            if message["type"] == "renew" and message["items"] and running_now.is_set():
                renewed.set()
            return send(message)

        worker._link.send = spy  # type: ignore[method-assign]
        created = api.submit_task("k", queue="short", handler="long")
        done = api.get_task(created.task_id, wait=10)
        assert (done.state, done.attempt, done.result) == ("SUCCEEDED", 1, 1)


def nested(levels: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(levels - 1):
        value = [value]
    return value


@pytest.mark.parametrize(
    "result",
    ["x" * 300_000, "x" * 1_200_000, nested(65), nested(100), {1: 1, "1": 2}],
    ids=["256 KiB", "1 MiB", "65 levels", "100 levels", "twice the same key"],
)
def test_invalid_result_fails_task(tenant: Running, result: Any) -> None:
    with working(tenant, bad=lambda _: result, good=lambda _: nested(64)) as (api, _):
        task = ended(api, "bad")
        assert (task.state, task.attempt, task.error.type) == ("FAILED", 1, "InvalidResult")
        assert ended(api, "good").result == nested(64)


class Speechless(Exception):
    def __str__(self) -> str:
        raise RuntimeError


@pytest.mark.parametrize(
    "error",
    [SystemExit(3), KeyboardInterrupt(), asyncio.CancelledError(), OSError("\ud800\0"), Speechless(), Dead("\ud800")],
    ids=lambda error: type(error).__name__,
)
def test_handler_exception_does_not_kill_slot(tenant: Running, error: BaseException) -> None:

    def bad(_: Execution) -> None:
        raise error

    with working(tenant, bad=bad, good=lambda _: 10**4299) as (api, _):
        task = ended(api, "bad", max_attempts=1)
        assert task.state == "FAILED"
        assert isinstance(error, Dead) or task.error.type == type(error).__name__
        assert ended(api, "good").result == 10**4299


def test_a_coroutine_that_exits_ends_its_task_and_not_the_loop(tenant: Running) -> None:
    """sys.exit() in an async handler fails the task with SystemExit."""

    async def scenario() -> None:
        async with AsyncClient(tenant.url, tenant.credentials()) as api:
            worker = AsyncWorker(api, ["initial"])

            @worker.handler("h")
            async def h(_: Execution) -> None:
                sys.exit(3)

            async with worker:
                task = await api.submit_task("k", queue="initial", handler="h", max_attempts=1)
                assert (await api.get_task(task.task_id, wait=10)).error.type == "SystemExit"

    asyncio.run(scenario())


def test_finish_is_resent_after_store_error(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    do, failed = tenant.store.exchange, threading.Event()

    def exchange(calls: Any, claims: Any) -> Any:
        if not failed.is_set() and any(isinstance(step, FinishTask) for _, work in calls for step in work):
            failed.set()
            raise TransportUnavailable("the store is away")
        return do(calls, claims)

    monkeypatch.setattr(tenant.store, "exchange", exchange)
    with working(tenant, h=lambda _: 1) as (api, _):
        task = ended(api, "h")
        assert (failed.is_set(), task.state, task.attempt) == (True, "SUCCEEDED", 1)


def test_invalid_handler_name_raises_from_run(tenant: Running) -> None:
    with Client(tenant.url, tenant.credentials()) as api, pytest.raises(InvalidArgument):
        Worker(api, ["initial"], handlers={"not a name": lambda _: 1}).run()

    async def scenario() -> None:
        async with AsyncClient(tenant.url, tenant.credentials()) as api:
            with pytest.raises(InvalidArgument):
                await AsyncWorker(api, ["initial"], handlers={"not a name": lambda _: 1}).run()

    asyncio.run(scenario())


def test_a_worker_without_permission_drains_immediately(tenant: Running) -> None:
    """drain() returns False instead of waiting, and PermissionDenied is the worker's failure."""
    token, _ = tenant.grant(Grant("tasks:submit"), environment=tenant.environment)
    with Client(tenant.url, tenant.credentials(token)) as api:
        worker = Worker(api, ["initial"], handlers={"h": lambda _: 1})
        worker.start()
        assert worker.drain(60) is False
        worker.stop()
        with pytest.raises(PermissionDenied):
            worker.raise_failure()


def test_no_log_has_a_token_or_a_payload(tenant: Running, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG)
    with working(tenant, a=lambda execution: execution.payload) as (api, _):
        assert ended(api, "a", payload="private").result == "private"
    log_messages = [record.getMessage() for record in caplog.records]
    caplog.clear()
    with Socket(tenant, token=None) as socket:  # its own log is the test's
        assert socket.hello(token=tenant.token)["type"] == "welcome"
    log_messages += [record.getMessage() for record in caplog.records if record.name != "websockets.client"]
    assert log_messages
    assert not [text for text in log_messages if "private" in text or tenant.token[-20:] in text]


def test_certificate_options_are_accepted_without_tls(tenant: Running) -> None:
    with (
        Client(tenant.url, tenant.credentials(), verify=ssl.create_default_context()) as api,
        Worker(api, ["initial"], handlers={"a": lambda _: 1}),
    ):
        assert ended(api, "a").result == 1


def test_remote_handler_that_finishes_despite_a_cancel_can_keep_its_result(tenant: Running) -> None:
    started = threading.Event()

    def newsletter(execution: Execution) -> int:
        started.set()
        while not execution.cancelled:
            threading.Event().wait(0.002)
        execution.keep_result()
        return 50

    with working(tenant, newsletter=newsletter) as (api, _):
        task_id = api.submit_task("one", queue="initial", handler="newsletter").task_id
        assert started.wait(30)
        api.cancel_task(task_id)
        assert api.get_task(task_id, wait=15).result == 50


def test_remote_handler_that_stops_early_has_not_succeeded(tenant: Running) -> None:
    """After a cancel the task is CANCELLED. After the worker's shutdown it runs again, as the same attempt."""
    started = threading.Semaphore(0)

    def newsletter(execution: Execution) -> int:
        started.release()
        while not execution.cancelled:
            threading.Event().wait(0.002)
        return 50

    with working(tenant, newsletter=newsletter) as (api, _):
        cancelled = api.submit_task("one", queue="initial", handler="newsletter").task_id
        assert started.acquire(timeout=30)
        api.cancel_task(cancelled)
        assert api.get_task(cancelled, wait=15).state == "CANCELLED"
        interrupted = api.submit_task("two", queue="initial", handler="newsletter").task_id
        assert started.acquire(timeout=30)
    with working(tenant, newsletter=lambda execution: execution.task.attempt) as (api, _):
        assert api.get_task(interrupted, wait=15).result == 1
