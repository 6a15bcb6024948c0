"""The sandbox for users' tests. Each app here has a SQLite store that no test may touch."""

import asyncio
import logging
import time
import traceback
from collections.abc import Iterator
from contextvars import ContextVar
from datetime import UTC, datetime, timedelta
from itertools import pairwise
from pathlib import Path
from unittest import mock

import pytest

from taskmq import (
    App,
    ConfigError,
    Dead,
    InvalidArgument,
    QueueConfig,
    QueueFull,
    ResultTimeout,
    Retry,
    RetryLater,
    TaskFailed,
    TaskMQError,
    TransportError,
    current,
)
from taskmq._stores.base import WorkerInfo
from taskmq.testing import Sandbox, inline, running


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    own = tmp_path / "own.db"
    with App(f"sqlite:///{own}") as app:
        yield app
    assert not own.exists()


# ── the store ──


def test_sandbox_swaps_in_empty_store_and_restores_original(tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/own.db") as app:
        send = app.task(lambda to: to, name="send")
        before = send.enqueue("real")
        with Sandbox(app) as outer:
            send.enqueue("outer")
            with Sandbox(app) as inner:
                assert inner.enqueued() == []
            assert [task.arguments for task in outer.enqueued()] == [{"to": "outer"}]
        assert [info.id for info in app.tasks()] == [before.id]
        with pytest.raises(TaskMQError, match="inside its with statement"):
            outer.run()


def test_the_app_may_be_closed_by_the_code_under_test(app: App) -> None:
    send = app.task(lambda to: to, name="send")
    for _ in range(2):
        with Sandbox(app) as tasks:
            with app:
                handle = send.enqueue("ada")
            with pytest.raises(TransportError, match="closed"):
                send.enqueue("late")
            assert tasks.run() == 1
            assert handle.result() == "ada"


def test_sandbox_uses_app_queue_config(tmp_path: Path) -> None:
    app = App(f"sqlite:///{tmp_path}/own.db", queues={"default": QueueConfig(max_queued=1)})
    send = app.task(lambda: None, name="send")
    with Sandbox(app):
        send.enqueue()
        with pytest.raises(QueueFull):
            send.enqueue()


def test_transactions_are_taken_as_committed(app: App) -> None:
    """Code that enqueues in its own transaction runs unchanged, and the task is visible immediately."""
    send = app.task(lambda: None, name="send")
    with Sandbox(app) as tasks:
        send.using(connection=object()).enqueue()
        app.start(send.step(), connection=object())
        assert tasks.run() == 2


def test_a_pool_of_processes_is_refused(app: App) -> None:
    row = WorkerInfo(id="w", host="h", pid=1, queues=(), pool="processes", concurrency=1, version="0", started_at=0)
    with Sandbox(app), pytest.raises(ConfigError, match="another pool"):
        app.store.heartbeat(row, 1_000_000)


# ── running ──


def test_due_tasks_run_in_claim_order(app: App) -> None:
    seen = []

    @app.task
    def work(name: str) -> None:
        seen.append(name)
        if name == "first":
            work.enqueue("child")

    with Sandbox(app) as tasks:
        work.enqueue("second")
        work.using(priority=9).enqueue("first")
        work.using(delay="1h").enqueue("later")
        assert tasks.run() == 3
    assert seen == ["first", "second", "child"]


def test_handler_exception_reaches_test(app: App) -> None:
    fault = LookupError("no such customer")

    @app.task
    def work(good: bool) -> str:
        if not good:
            raise fault
        return "done"

    with Sandbox(app) as tasks:
        bad, good = work.enqueue(False), work.enqueue(True)
        with pytest.raises(LookupError) as caught:
            tasks.run()
        assert caught.value is fault
        frames = traceback.extract_tb(fault.__traceback__)
        assert frames[-1].name == "work"
        assert not [frame for frame in frames if "/_worker/" in frame.filename]
        assert bad.state() == "RETRYING"
        assert (tasks.run(), good.result()) == (1, "done")


def test_retries_need_no_waiting(app: App) -> None:

    @app.task(retry=Retry(max_attempts=4, base=60, jitter=False))
    def flaky() -> int:
        if current().attempt < 3:
            raise OSError("away")
        return current().attempt

    with Sandbox(app) as tasks:
        handle = flaky.enqueue()
        assert tasks.run(raise_errors=False) == 1
        assert tasks.run("59s") == 0
        assert tasks.run("1h", raise_errors=False) == 2
        info = handle.info()
        assert (info.result, info.started_at - info.created_at) == (3, 180_000_000)


def test_dead_task_without_exception_raises(app: App) -> None:

    @app.task(retry=Retry(max_attempts=3))
    def work(n: int) -> object:
        if n == 0:
            return object()
        raise RetryLater("1m") if n == 1 else Dead("never")

    with Sandbox(app) as tasks:
        work.enqueue(0)
        with pytest.raises(TaskFailed, match="cannot be sent as JSON"):
            tasks.run()
        app.ref(work.name).enqueue("one", 2)
        with pytest.raises(TaskFailed, match="arguments"):
            tasks.run()
        work.enqueue(1)
        assert tasks.run("1m") == 2
        with pytest.raises(RetryLater):
            tasks.run("1m")
        work.enqueue(2)
        with pytest.raises(Dead, match="never"):
            tasks.run()


def test_pytest_fail_in_handler_always_stops_run(app: App) -> None:
    check = app.task(lambda: pytest.fail("wrong"), name="check")
    with Sandbox(app) as tasks:
        check.enqueue()
        with pytest.raises(pytest.fail.Exception, match="wrong"):
            tasks.run(raise_errors=False)


def test_context_variables_of_the_test_are_not_seen(app: App) -> None:
    tenant: ContextVar[str] = ContextVar("tenant")
    work = app.task(lambda: tenant.get("none"), name="work")
    tenant.set("7")
    with Sandbox(app):
        assert work.enqueue().result() == "none"


def test_endless_task_chain_raises(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(inline, "MAX_TASKS_PER_INSTANT", 20)

    @app.task
    def requeue() -> None:
        requeue.enqueue()

    with Sandbox(app) as tasks:
        requeue.enqueue()
        with pytest.raises(TaskMQError, match="enqueue itself"):
            tasks.run()


def test_unknown_handlers_are_left_alone(app: App) -> None:
    with Sandbox(app) as tasks:
        handle = app.ref("billing.charge").enqueue(7)
        assert tasks.run() == 0
        assert tasks.assert_enqueued(app.ref("billing.charge"), 7).handle.id == handle.id


# ── time ──


def test_datetimes_are_relative_to_caller_clock(app: App) -> None:
    """A handler that runs again "in five minutes", worked out with datetime.now(), runs 13 times in an hour."""

    @app.task
    def poll() -> None:
        poll.using(run_after=datetime.now(UTC) + timedelta(minutes=5)).enqueue()

    with Sandbox(app) as tasks:
        poll.enqueue()
        assert tasks.run("1h") == 13
        noon = datetime.now(UTC) + timedelta(hours=1)
        first, repeated = (poll.using(key="noon", run_after=noon).enqueue() for _ in range(2))
        assert (repeated.id, repeated.duplicate) == (first.id, True)


def test_schedules_fire_when_time_advances(app: App) -> None:
    ticks = []

    @app.every("10m")
    def tidy() -> None:
        ticks.append(current().tick)

    with Sandbox(app) as tasks:
        assert tasks.run("1h") == 6
        assert {following - earlier for earlier, following in pairwise(ticks)} == {timedelta(minutes=10)}
        app.schedule(tidy.name).pause()
        assert tasks.run("1h") == 0


def test_time_can_advance_without_running_tasks(app: App) -> None:
    send = app.task(lambda: None, name="send")
    with Sandbox(app) as tasks:
        handle = send.using(expires="1h").enqueue()
        tasks.advance("1h")
        assert (tasks.run(), handle.state()) == (0, "EXPIRED")
        with pytest.raises(InvalidArgument, match="duration"):
            tasks.advance(-1)


# ── results ──


def test_waiting_for_a_result_runs_what_is_due(app: App) -> None:

    @app.task
    async def double(n: int) -> int:
        return 2 * n

    @app.task
    def total(numbers: list[int]) -> int:
        return sum(numbers) + double.enqueue(50).result(timeout=60)

    with Sandbox(app):
        assert app.start(total.step([double.step(n) for n in range(4)])).result() == 112


def test_coroutines_that_wait_for_results_run_what_is_due(app: App) -> None:

    @app.task
    async def double(n: int) -> int:
        await asyncio.sleep(0)
        return 2 * n

    @app.task
    async def total(n: int) -> int:
        return sum([await (await double.aenqueue(i)).aresult(timeout=60) for i in range(n)])

    async def check() -> None:
        handles = [total.enqueue(n) for n in range(4)]
        assert await asyncio.gather(*(handle.aresult() for handle in handles)) == [0, 0, 2, 6]
        with pytest.raises(ResultTimeout, match="cannot finish yet"):
            await double.using(delay="1h").enqueue(1).aresult()

    with Sandbox(app):
        asyncio.run(check())


def test_delayed_result_raises_timeout_immediately(app: App) -> None:

    @app.task
    def fail() -> None:
        raise LookupError("gone")

    with Sandbox(app) as tasks:
        with pytest.raises(ResultTimeout, match="cannot finish yet") as caught:
            fail.enqueue().result()
        assert isinstance(caught.value.__cause__, LookupError)
        with pytest.raises(ResultTimeout, match="cannot finish yet"):
            fail.using(delay="1h").enqueue().result(timeout=60)
        assert len(tasks.enqueued(fail)) == 2


def test_real_worker_runs_in_sandbox(app: App) -> None:

    @app.task
    async def double(n: int) -> int:
        return 2 * n

    async def view() -> int:
        return await double.enqueue(4).aresult(timeout=60)

    with Sandbox(app) as tasks, app.worker() as worker:
        assert asyncio.run(view()) == 8
        delayed = double.using(delay="1h").enqueue(5)
        worker.drain()
        tasks.advance("1h")
        assert delayed.result(timeout=60) == 10


# ── coroutines ──


def test_async_test_runs_handlers_on_its_loop(app: App) -> None:
    loops = []

    @app.task
    async def on_loop() -> None:
        await asyncio.sleep(0)
        loops.append(asyncio.get_running_loop())

    @app.task
    def function() -> None:
        with pytest.raises(RuntimeError):
            asyncio.get_running_loop()
        loops.append(None)

    async def check() -> None:
        with Sandbox(app) as tasks:
            on_loop.enqueue()
            await function.aenqueue()
            with pytest.raises(TaskMQError, match=r"await tasks\.arun"):
                tasks.run()
            assert await tasks.arun() == 2
        assert loops == [asyncio.get_running_loop(), None]

    asyncio.run(check())


def test_coroutines_share_a_loop_and_are_ended_by_their_timeout(app: App) -> None:
    loops = set()

    @app.task(timeout=0.01)
    async def hang() -> None:
        loops.add(asyncio.get_running_loop())
        await asyncio.Event().wait()

    with Sandbox(app) as tasks:
        for _ in range(2):
            hang.enqueue()
            with pytest.raises(TimeoutError, match=r"timeout of 0\.01 s"):
                tasks.run()
    assert len(loops) == 1


def test_function_timeout_sets_cancelled_flag(app: App) -> None:

    @app.task(timeout=0.01)
    def work() -> bool:
        while not current().cancelled:
            time.sleep(0)
        return True

    with Sandbox(app) as tasks:
        handle = work.enqueue()
        with pytest.raises(TimeoutError, match="the handler stopped early"):
            tasks.run()
        assert handle.state() == "RETRYING"


def test_hooks_are_called_as_by_a_worker(app: App, caplog: pytest.LogCaptureFixture) -> None:
    calls = []

    @app.on("worker_start")
    async def begin(worker: object) -> None:
        calls.append("worker_start")

    for event in ("worker_stop", "before_run", "after_run"):
        app.on(event)(lambda *_, event=event: calls.append(event))  # type: ignore[arg-type]

    log = logging.getLogger("shop")
    work = app.task(lambda: log.warning("here"), name="work")
    with Sandbox(app) as tasks:
        handle = work.enqueue()
        tasks.run()
        tasks.run()
    assert calls == ["worker_start", "before_run", "after_run", "worker_stop"]
    assert [record.task_id for record in caplog.records if record.name == "shop"] == [handle.id]  # type: ignore[attr-defined]


# ── looking ──


def test_enqueued_calls_show_bound_arguments_and_options(app: App) -> None:

    @app.task(queue="mail", aliases=["old.send"])
    def send(to: str, at: datetime, n: int = 1) -> None: ...

    with Sandbox(app) as tasks:
        noon = datetime(2030, 1, 1, 12, tzinfo=UTC)
        send.using(delay="1h", ordered_by="ada", headers={"tenant": "7"}).enqueue("ada", at=noon)
        (task,) = tasks.enqueued()
        assert (task.handler, task.arguments) == (send.name, {"to": "ada", "at": noon, "n": 1})
        assert task.options == {
            "queue": "mail",
            "run_after": 3600.0,
            "partition": "!ada",
            "headers": {"tenant": "7"},
        }
        for same in (
            send,
            app.ref("old.send"),
            send.using(delay=3600),
            send.using(queue="mail", headers={"tenant": "7"}),
        ):
            assert [enqueued.handle.id for enqueued in tasks.enqueued(same)] == [task.handle.id]
        for other in (app.ref("send"), send.using(delay="2h"), send.using(priority=1)):
            assert tasks.enqueued(other) == []
        tasks.assert_enqueued(send, "ada", noon, n=1)
        tasks.assert_enqueued(send, mock.ANY, at=mock.ANY)


def test_a_failed_assertion_shows_what_was_enqueued(app: App) -> None:
    send = app.task(lambda to, n=1: None, name="send")
    with Sandbox(app) as tasks:
        with pytest.raises(AssertionError, match="nothing was enqueued"):
            tasks.assert_enqueued(send, "ada")
        send.using(priority=9).enqueue("bob")
        with pytest.raises(AssertionError) as caught:
            tasks.assert_enqueued(send.using(queue="mail"), "ada")
    assert str(caught.value).splitlines() == [
        "not enqueued: send(to='ada', n=1) with queue='mail'",
        "enqueued tasks:",
        "  send(to='bob', n=1) with queue='default', priority=9",
    ]


def test_invalid_app_or_task_is_rejected(app: App) -> None:
    with pytest.raises(InvalidArgument, match="is not an App"):
        Sandbox("shop:app")  # type: ignore[arg-type]
    with Sandbox(app) as tasks:
        for ask in (tasks.enqueued, tasks.assert_enqueued, lambda handler: running(handler).__enter__()):
            for handler in ("send", print):
                with pytest.raises(InvalidArgument, match="is not a task"):
                    ask(handler)  # type: ignore[operator]
    with pytest.raises(TaskMQError, match="entered only once"):
        tasks.__enter__()


# ── current() ──


def test_running_provides_task_context(app: App) -> None:

    @app.task(queue="mail")
    def send() -> tuple[str, int, str, datetime | None]:
        task = current()
        task.progress(1, 2)
        return task.queue, task.attempt, task.headers["tenant"], task.tick

    tick = datetime(2030, 1, 1, tzinfo=UTC)
    with running(send.using(headers={"tenant": "7"}, delay="1h"), attempt=3, tick=tick) as task:
        assert send() == ("mail", 3, "7", tick)
        assert not task.cancelled
    with pytest.raises(TaskMQError):
        send()


@pytest.mark.simulated
@pytest.mark.parametrize("is_async", [False, True])
def test_result_waits_for_a_real_worker_after_the_clock_has_advanced(is_async):
    app = App("memory://")

    @app.task
    def remind() -> str:
        time.sleep(1)
        return "sent"

    with Sandbox(app) as tasks, app.worker() as worker:
        handle = remind.using(delay="1h").enqueue()
        worker.drain()
        tasks.advance("1h")
        time.sleep(0.01)
        assert (asyncio.run(handle.aresult(30)) if is_async else handle.result(30)) == "sent"
