"""Running tasks without a worker: ``task.apply()`` and the ``eager`` setting."""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import date

import pytest

from taskmq import App, ConfigError, Dead, Defer, InvalidArgument, Limit, QueueConfig, Retry, TaskFailed, current
from taskmq.testing import Sandbox

UNUSABLE = "sqlite:////no/such/folder/q.db"


@pytest.fixture
def app() -> Iterator[App]:
    with App(UNUSABLE) as app:
        yield app


@pytest.fixture
def eager() -> Iterator[App]:
    with App(UNUSABLE, eager=True) as app:
        yield app


def test_apply_runs_in_the_calling_thread_with_context_and_hooks(app: App) -> None:
    events = []
    for event in ("before_enqueue", "before_run", "after_run"):
        app.on(event)(lambda *_, event=event: events.append(event))

    @app.task
    def next_day(day: date) -> date:
        events.append((threading.current_thread(), current().headers, current().attempt))
        return date.fromordinal(day.toordinal() + 1)

    assert next_day.using(headers={"a": "b"}, delay="1h").apply(date(2026, 1, 31)) == date(2026, 2, 1)
    assert events == ["before_run", (threading.current_thread(), {"a": "b"}, 1), "after_run"]
    with pytest.raises(InvalidArgument):
        next_day.apply("not a day")


def test_apply_retries_without_waiting_and_raises_the_last_exception(app: App) -> None:
    dead = []
    app.on("dead")(lambda context, outcome: dead.append(outcome.reason))

    @app.task(retry=Retry(max_attempts=3, base="1h", jitter=False))
    def fail() -> None:
        raise KeyError(current().attempt)

    @app.task
    def give_up() -> None:
        raise Dead("no such user")

    with pytest.raises(KeyError, match="3"):
        fail.apply()
    with pytest.raises(TaskFailed, match="no such user"):
        give_up.apply()
    assert dead == ["max_attempts", "no such user"]


def test_apply_waits_for_a_deferred_task_and_runs_returned_steps(app: App) -> None:
    @app.task
    def double(number: int) -> int:
        if current().epoch == 1:
            raise Defer(0.01)
        return 2 * number

    @app.task
    def fan_out(count: int) -> list[int]:
        return [double.step(number) for number in range(count)]

    assert fan_out.apply(3) == [0, 2, 4]


def test_coroutine_handler_runs_from_sync_and_async_callers(app: App) -> None:
    loops = []

    @app.task
    async def note() -> str:
        loops.append(asyncio.get_running_loop())
        return current().handler

    async def main() -> None:
        assert await note.aapply() == note.apply() == note.name
        assert loops[1] is asyncio.get_running_loop() is not loops[2]

    assert note.apply() == note.name
    asyncio.run(main())
    assert loops[0] is loops[2]


def test_keyboard_interrupt_reaches_the_caller_without_a_retry(app: App) -> None:
    attempts = []

    @app.task
    def interrupted() -> None:
        attempts.append(current().attempt)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        interrupted.apply()
    assert attempts == [1]


def test_eager_enqueue_finishes_the_task_and_records_a_failure(eager: App) -> None:
    @eager.task(limit=Limit("api", rate="1/h"))
    def invert(number: int) -> float:
        return 1 / number

    good, bad = invert.using(delay="1d", key="k").enqueue(4), invert.enqueue(0)
    assert (eager.get(good.id).state, bad.state()) == ("SUCCEEDED", "FAILED")
    assert good.result() == 0.25
    assert invert.using(delay="1d", key="k").enqueue(4).duplicate
    with pytest.raises(TaskFailed, match="ZeroDivisionError"):
        bad.result()


def test_eager_app_runs_workflows_and_nested_tasks_in_partition_order(eager: App) -> None:
    ran = []

    @eager.task(ordered_by="account")
    async def book(number: int) -> int:
        if number == 1:
            book.enqueue(2)
            assert other.enqueue().state() == "SUCCEEDED"
        ran.append(number)
        return number + 10

    @eager.task
    async def other() -> None:
        ran.append("other")

    book.enqueue(1)
    assert ran == ["other", 1, 2]
    handle = eager.start(book.step(book.step(5)))
    assert (handle.state(), handle.result()) == ("SUCCEEDED", 25)


def test_concurrent_eager_callers_run_only_their_own_tasks(eager: App) -> None:
    @eager.task
    def thread_name() -> str:
        return threading.current_thread().name

    def ran_here(_: int) -> bool:
        return thread_name.enqueue().info().result == threading.current_thread().name

    with ThreadPoolExecutor(8) as pool:
        assert all(pool.map(ran_here, range(200)))


def test_eager_app_rejects_unknown_handlers_and_workers(eager: App) -> None:
    with pytest.raises(ConfigError, match=r"elsewhere\.send cannot run without a worker"):
        eager.ref("elsewhere.send").enqueue()
    with pytest.raises(ConfigError, match="turn off eager"):
        eager.worker(queues="q").start()


def test_eager_is_read_from_the_environment_and_a_sandbox_overrides_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TASKMQ_EAGER", "1")
    with App(UNUSABLE) as app:
        task = app.task(name="h")(lambda: None)
        assert task.enqueue().state() == "SUCCEEDED"
        with Sandbox(app):
            assert task.enqueue().state() == "QUEUED"


@pytest.mark.parametrize(
    ("remedy", "expected_runs"),
    [
        (None, ["pack"]),
        ("continue", ["pack", "ship"]),
        ("skip_head", ["pack", "ship"]),
        ("release", ["pack", "pack", "ship"]),
    ],
)
def test_a_failed_task_holds_its_order_until_a_remedy(remedy, expected_runs, caplog):
    queues = {"default": QueueConfig(on_dead="continue")} if remedy == "continue" else {}
    app = App("memory://", eager=True, queues=queues)
    runs: list[str] = []

    @app.task(name="process", ordered_by=lambda stage: "parcel")
    def process(stage: str) -> None:
        runs.append(stage)
        if len(runs) == 1:
            raise Dead("no box")

    process.enqueue("pack")
    process.enqueue("ship")
    assert caplog.text.count("holds its order") == (remedy != "continue")
    if remedy in ("skip_head", "release"):
        getattr(app.partition("default", "!parcel"), remedy)()
    assert runs == expected_runs
