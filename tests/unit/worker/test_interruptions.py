"""Shutdowns on every store, and workers in unusual processes."""

import asyncio
import os
import resource
import sys
from pathlib import Path
from threading import Event
from types import SimpleNamespace

import pytest

from taskmq import App, Defer, Retry, current
from taskmq._rules import lease
from taskmq._worker.execution.loop import LoopThread
from taskmq._worker.lifecycle import process_exit
from taskmq._worker.lifecycle.os_signals import SignalWaiter
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES, rabbitmq
from tests.support.rabbitmq_server import GROUP
from tests.support.signals import Record


@pytest.mark.simulated
@pytest.mark.parametrize(
    "store",
    ["memory", "sqlite", "postgresql", "mariadb", "redis", "redis-cluster", pytest.param("rabbitmq", marks=GROUP)],
)
def test_shutdowns_cost_attempts_only_beyond_the_bound(
    store: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lease, "MAX_FREE_CLAIMS", 2)
    attempts, dead = Record[int](), Record[str]()
    with App("memory://") as app:
        app._store = {**STORES, "rabbitmq": rabbitmq}[store](FakeClock(), tmp_path)
        app.hooks.add("before_run", lambda context: attempts.add(context.attempt))
        app.hooks.add("dead", lambda _, outcome: dead.add(outcome.reason))
        started = Event()

        @app.task(retry=Retry(max_attempts=2))
        async def backfill() -> None:
            started.set()
            await asyncio.Event().wait()

        backfill.enqueue()
        free_count = 2 if store == "rabbitmq" else 4  # a broker cannot store the count of interruptions
        for _ in range(free_count + 2):
            started.clear()
            with app.worker(concurrency=1, grace=0):
                assert started.wait(30)
    assert (attempts.items, dead.items) == ([1] * free_count + [1, 2], ["max_attempts"])


@pytest.mark.parametrize("is_coroutine", [False, True])
@pytest.mark.parametrize("store", ["memory", "sqlite", "redis"])
def test_deferrals_do_not_make_a_shutdown_cost_an_attempt(store: str, is_coroutine: bool, tmp_path: Path) -> None:
    started, released = Event(), Event()

    def begin() -> None:
        if current().epoch <= lease.MAX_FREE_CLAIMS + 1:
            raise Defer(0)
        started.set()

    def poll() -> None:
        begin()
        released.wait(30)

    async def apoll() -> None:
        begin()
        await asyncio.Event().wait()

    with App("memory://") as app:
        app._store = STORES[store](FakeClock(), tmp_path)
        handle = app.task(name="poll", retry=Retry(max_attempts=2))(apoll if is_coroutine else poll).enqueue()
        for _ in range(2):
            started.clear()
            with app.worker(concurrency=1, grace=0):
                assert started.wait(30)
        released.set()
        assert (handle.info().attempt, handle.state().terminal, handle.checkpoints()) == (0, False, [])


def test_signal_waiter_works_with_more_than_1024_open_files() -> None:
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(limits[0], 2048), limits[1]))
    files = [os.open(os.devnull, os.O_RDONLY) for _ in range(1030)]
    try:
        with SignalWaiter(lambda: None, lambda: None) as waiter:
            assert waiter._waker is not None
            assert waiter._waker.read_fd > 1024
            waiter.signal()
            waiter.wait()
    finally:
        for file in files:
            os.close(file)
        resource.setrlimit(resource.RLIMIT_NOFILE, limits)


def test_uvloop_is_not_used_under_gevent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "gevent.monkey", SimpleNamespace(is_module_patched=lambda _: True))
    loop = LoopThread()
    assert isinstance(loop(), asyncio.BaseEventLoop)
    loop.stop(5)


def test_exit_timer_uses_sleep_patched_after_import(monkeypatch: pytest.MonkeyPatch) -> None:
    """An app calls gevent's ``patch_all()`` after taskmq is imported. The original sleep would block the exit."""
    slept: list[float] = []
    codes: list[int] = []
    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "multiprocessing", raising=False)
        patch.setattr(process_exit, "time", SimpleNamespace(sleep=slept.append))
        patch.setattr(os, "_exit", codes.append)
        process_exit._leave(0.0, 3)
    assert {0.0, process_exit.TERMINATE_DELAY} <= set(slept)
    assert codes == [3]
