"""The stored log of a task, and running a delayed task now, through the library and the command line."""

import json
import logging
import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq import App, Retry, TaskFailed, TaskNotFound, current
from taskmq._app.context import task_log
from taskmq._utils.clock import SystemClock
from taskmq.cli.main import cli
from taskmq.logs import mark_records
from taskmq.testing import Sandbox
from tests.stores.factories import IMPLEMENTATIONS, STORES

log = logging.getLogger("shop.mail")


def talk(text: str, lines: int = 1, failures: int = 0) -> None:
    for number in range(lines):
        log.warning("%s %d", text, number)
    if current().attempt <= failures:
        raise OSError("again")


async def talk_async(text: str) -> None:
    log.warning(text)


def own_lines(handle) -> list[tuple[int, str]]:
    return [(line.attempt, line.message) for line in handle.log() if line.logger == log.name]


@pytest.fixture
def app(tmp_path: Path) -> Iterator[App]:
    with App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off", task_log=True) as app:
        app.task(name="talk", retry=Retry(max_attempts=20, base=0))(talk)
        app.task(name="talk_async")(talk_async)
        yield app


@pytest.mark.parametrize("store", IMPLEMENTATIONS)
def test_each_attempt_has_its_own_lines(store: str, tmp_path: Path) -> None:
    folder = tmp_path / f"s{uuid.uuid4().hex}"
    folder.mkdir()
    with App("memory://", task_log=True) as app:
        app._store = STORES[store](SystemClock(), folder)
        task = app.task(name="talk", retry=Retry(max_attempts=3, base=0))(talk)
        first, second = task.enqueue("first", failures=1), task.enqueue("second\0")
        with app.worker():
            first.result(timeout=30), second.result(timeout=30)
        assert own_lines(first) == [(1, "first 0"), (2, "first 0")]
        assert own_lines(second) == [(1, "second\\u0000 0")]
        assert first.checkpoints() == []


@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
def test_concurrent_tasks_do_not_share_lines(app: App, pool: str) -> None:
    handles = {f"{name} {n}": app.handlers[name].enqueue(f"{name} {n}") for name in app.handlers for n in range(10)}
    with app.worker(pool=pool) as worker:
        assert worker.drain(60)
    for text, handle in handles.items():
        assert [message[: len(text)] for _, message in own_lines(handle)] == [text]


def test_the_log_is_bounded_and_keeps_the_latest_lines(app: App) -> None:
    many = app.handlers["talk"].enqueue("line", lines=500)
    large = app.handlers["talk"].enqueue("é" * 5000, lines=50)
    repeated = app.handlers["talk"].enqueue("again", failures=14)
    with app.worker():
        for handle in (many, large, repeated):
            handle.result(timeout=60)
    assert [message for _, message in own_lines(many)] == [f"line {number}" for number in range(400, 500)]
    assert 0 < sum(len(message.encode()) for _, message in own_lines(large)) <= task_log.MAX_BYTES
    assert [attempt for attempt, _ in own_lines(repeated)] == list(range(6, 16))


def test_secrets_in_urls_are_masked(app: App) -> None:
    handle = app.handlers["talk"].using(retry=Retry(max_attempts=1)).enqueue("redis://u:hunter2@db/0", failures=1)
    with app.worker(), pytest.raises(TaskFailed):
        handle.result(timeout=30)
    assert own_lines(handle) == [(1, "redis://u:***@db/0 0")]


def test_nothing_is_stored_by_default() -> None:
    with App("memory://") as app:
        handle = app.task(name="talk")(talk).enqueue("quiet")
        with app.worker():
            handle.result(timeout=30)
        assert handle.log() == []


def test_commands_run_a_task_now_and_show_its_log(app: App) -> None:
    def run(*arguments: str):
        return CliRunner().invoke(cli, ["task", *arguments, "--url", app.config.url])

    handle = app.handlers["talk"].using(delay="1h").enqueue("hello")
    assert run("run", handle.id[-8:]).exit_code == 0
    with app.worker():
        handle.result(timeout=30)
    assert (run("run", handle.id).exit_code, run("run", "0" * 32).exit_code) == (1, 3)
    assert "WARNING shop.mail: hello 0" in run("show", handle.id).stdout
    assert json.loads(run("show", handle.id, "--json").stdout)["log"][0]["message"] == "hello 0"


def test_a_starting_worker_opens_the_store_before_any_timeout_counts(app: App, tmp_path: Path) -> None:
    app.hooks.fire("worker_start", None)
    assert (tmp_path / "tasks.db").exists()


def test_apply_does_not_open_the_store(app: App, tmp_path: Path) -> None:
    mark_records()
    app.handlers["talk"].apply("hello")
    assert list(tmp_path.iterdir()) == []


def test_run_now_leaves_a_sleeping_task_unchanged(app: App) -> None:
    with Sandbox(app) as sandbox:
        handle = app.task(name="nap")(lambda: current().sleep("nap", "1h")).enqueue()
        sandbox.run()
        assert (handle.run_now(), handle.state()) == (False, "RETRYING")


def test_run_now_reports_whether_the_task_was_delayed(app: App) -> None:
    handle = app.handlers["talk"].using(delay="1h").enqueue("hello")
    assert (handle.run_now(), handle.state(), handle.run_now()) == (True, "QUEUED", False)
    with pytest.raises(TaskNotFound):
        app.handle("0" * 32).run_now()
