import asyncio
import signal
import subprocess
import sys
import threading
from datetime import date
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Handle, InvalidArgument, ResultTimeout, TaskFailed, TaskInfo, TaskNotFound, TaskState, handle
from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.facts import Facts
from taskmq.errors import OutcomeUnknown, TransportError, TransportUnavailable
from taskmq.outcome import Ack, Dead

ID = "0" * 32


class Script:
    """A store whose task is in one state after another; an error among them is raised."""

    facts = offered = Facts(records=True, fairness=True)
    assumes_commit = False
    allows_shared_polls = False
    awatch, load_checkpoints = Store.awatch, Store.load_checkpoints

    def __init__(self, *states: TaskState | Exception, **last: Any) -> None:
        self.states = list(states)
        self.last = last
        self.looks = 0
        self.watched: list[float] = []
        self.clock: FakeTime | None = None

    def get(self, _ids: list[str]) -> list[TaskInfo]:
        self.looks += 1
        state = self.states[min(self.looks, len(self.states)) - 1]
        if isinstance(state, Exception):
            raise state
        fields: dict[str, Any] = {"priority": 0, "seq": 1, "attempt": 1, "max_attempts": 3, "epoch": 1, **self.last}
        return [TaskInfo(id=ID, queue="q", handler="h", state=state, **fields)]

    def watch(self, _id: str, timeout: float) -> bool:
        """The task has not ended when the time is over."""
        assert self.clock is not None, "nothing here should wait"
        self.watched.append(timeout)
        self.clock.now += timeout
        return False


class FakeTime:
    """time, as far as a test moves it."""

    def __init__(self) -> None:
        self.now = 0.0

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds


@pytest.fixture
def clock(monkeypatch: pytest.MonkeyPatch) -> FakeTime:
    fake = FakeTime()
    monkeypatch.setattr(handle, "time", fake)
    return fake


def scripted(*states: TaskState | Exception, **last: Any) -> Handle[Any]:
    return Handle(Script(*states, **last), ID, "q", duplicate=False)  # type: ignore[arg-type]


def settle(app: App, outcome: Any) -> None:
    delivery = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries[0]
    app.store.settle(Settle(items=[Settlement(delivery, outcome)]))


def test_result_without_timeout_waits_until_finished(clock: FakeTime) -> None:
    """Without a timeout the store is asked to watch again and again, for a bounded time each, until the task ends."""
    script = Script(*[TaskState.RUNNING] * 3, TaskState.SUCCEEDED, result=7)
    script.clock = clock
    assert Handle(script, ID, "q", duplicate=False).result() == 7  # type: ignore[arg-type]
    assert script.watched == [handle.MAX_WATCH_SECONDS] * 3


def test_finished_result_returns_immediately(clock: FakeTime) -> None:
    assert scripted(TaskState.SUCCEEDED, result=7).result(timeout=0) == 7


def test_result_raises_after_timeout(clock: FakeTime) -> None:
    script = Script(TaskState.RUNNING)
    script.clock = clock
    with pytest.raises(ResultTimeout, match="within 7s"):
        Handle(script, ID, "q", duplicate=False).result(timeout="7s")  # type: ignore[arg-type]
    assert script.watched == [handle.MAX_WATCH_SECONDS, 7 - handle.MAX_WATCH_SECONDS]


@pytest.mark.parametrize("scheme", ["memory", "sqlite"])
def test_store_wakes_result_waiter(scheme: str, tmp_path: Path) -> None:
    """A result that comes while it is waited for ends the wait, although one watch would be as long as the test."""
    url = "memory://" if scheme == "memory" else f"sqlite:///{tmp_path}/q.db"
    with App(url) as app, pytest.MonkeyPatch.context() as patch:
        patch.setattr(handle, "MAX_WATCH_SECONDS", 200.0)
        waited = app.ref("elsewhere").enqueue()
        watching, results = threading.Event(), []
        watch = app.store.watch

        def seen(task_id: str, timeout: float) -> bool:
            watching.set()
            return watch(task_id, timeout)

        patch.setattr(app.store, "watch", seen)
        thread = threading.Thread(target=lambda: results.append(waited.result(timeout=100)))
        thread.start()
        assert watching.wait(60)
        settle(app, Ack(b"7"))
        thread.join(60)
        assert results == [7]


def test_an_interrupt_ends_the_waiting(tmp_path: Path) -> None:
    code = (  # a job in the background begins with SIGINT ignored
        "import signal\nsignal.signal(signal.SIGINT, signal.default_int_handler)\n"
        f"from taskmq import App\napp = App('sqlite:///{tmp_path}/q.db')\nh = app.ref('x').enqueue()\n"
        "watch = app.store.watch\ndef told(*given):\n    print('waiting', flush=True)\n    return watch(*given)\n"
        "app.store.watch = told\nh.result()"
    )
    with subprocess.Popen([sys.executable, "-c", code], stdout=-1, stderr=-1, text=True) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "waiting\n"
        process.send_signal(signal.SIGINT)
        _, err = process.communicate(timeout=60)
    assert process.returncode != 0
    assert "KeyboardInterrupt" in err


@pytest.mark.parametrize("timeout", [-1, "soon", True], ids=repr)
def test_invalid_timeout_is_rejected(clock: FakeTime, timeout: Any) -> None:
    with pytest.raises(InvalidArgument, match="timeout"):
        scripted(TaskState.RUNNING).result(timeout=timeout)


@pytest.mark.parametrize("state", [TaskState.FAILED, TaskState.CANCELLED, TaskState.EXPIRED])
def test_unsuccessful_task_raises_task_failed(state: TaskState) -> None:
    with pytest.raises(TaskFailed, match=f"ended {state}: max_attempts: ValueError: x") as caught:
        scripted(state, reason="max_attempts", error="ValueError: x").result()
    failed = caught.value
    assert (failed.task_id, failed.state, failed.reason, failed.error) == (ID, state, "max_attempts", "ValueError: x")


def test_aresult_waits_without_a_thread() -> None:
    assert asyncio.run(scripted(TaskState.RUNNING, TaskState.SUCCEEDED, result=7).aresult()) == 7
    with pytest.raises(ResultTimeout):
        asyncio.run(scripted(TaskState.RUNNING).aresult(timeout=0))


@pytest.mark.parametrize("awaited", [False, True])
def test_result_waits_through_outage(clock: FakeTime, caplog: pytest.LogCaptureFixture, awaited: bool) -> None:
    waited = scripted(OutcomeUnknown("lost"), TransportUnavailable("away"), TaskState.SUCCEEDED, result=7)
    assert (asyncio.run(waited.aresult()) if awaited else waited.result()) == 7
    assert caplog.text.count("its store is unreachable") == 1


@pytest.mark.parametrize(("error", "waited"), [(TransportUnavailable("away"), 10), (TransportError("closed"), 0)])
def test_prolonged_outage_raises_store_error(clock: FakeTime, error: Exception, waited: int) -> None:
    with pytest.raises(type(error)):
        scripted(error).result()
    assert clock.now == pytest.approx(waited, abs=handle.MAX_POLL_INTERVAL)


def test_outage_timeout_resets_after_recovery(clock: FakeTime) -> None:
    away = [TransportUnavailable("away")] * 30
    store: Any = Script(*away, TaskState.RUNNING, *away, TaskState.SUCCEEDED, result=7)
    store.clock = clock
    assert Handle(store, ID, "q", duplicate=False).result() == 7


def test_the_result_is_of_the_annotated_type(app: App) -> None:

    @app.task
    def day() -> date:
        return date(2026, 3, 1)

    handle = day.enqueue()
    settle(app, Ack(b'"2026-03-01"'))
    assert handle.result() == date(2026, 3, 1)


def test_the_result_of_an_unknown_handler_is_plain_json(app: App) -> None:
    handle = app.ref("elsewhere").enqueue()
    settle(app, Ack(b'["2026-03-01"]'))
    assert handle.result() == ["2026-03-01"]


def test_state_follows_the_task(app: App) -> None:
    handle = app.ref("elsewhere").enqueue()
    assert handle.state() is TaskState.QUEUED
    settle(app, Dead("failed", "ValueError: x"))
    assert handle.state() is TaskState.FAILED
    assert handle.info().error == "ValueError: x"


def test_cancel_returns_state(app: App) -> None:
    handle = app.ref("elsewhere").enqueue()
    assert handle.cancel() is TaskState.CANCELLED
    with pytest.raises(TaskFailed, match="ended CANCELLED"):
        handle.result()


def test_missing_task_raises_task_not_found(app: App) -> None:
    missing: Handle[Any] = Handle(app.store, ID, "q", duplicate=False)
    for method in (missing.info, missing.state, missing.cancel, missing.result):
        with pytest.raises(TaskNotFound, match=ID):
            method()


def test_duplicate_returns_handle_of_original(app: App) -> None:
    first = app.ref("elsewhere", key="k").enqueue(1)
    second = app.ref("elsewhere", key="k").enqueue(1)
    assert (first.duplicate, second.duplicate) == (False, True)
    assert first.id == second.id


def test_decode_converts_the_result() -> None:
    with App("memory://") as app, app.worker(queues=["default"], concurrency=1):
        created = app.task(name="seven")(lambda: 7).enqueue()
        handle: Handle[str] = Handle(app.store, created.id, "default", duplicate=False, decode=str)
        assert handle.result(timeout=30) == "7"


def test_result_timeout_says_why_the_task_has_not_run() -> None:
    with App("memory://") as app:
        handle = app.ref("h", queue="mail").enqueue()
        with pytest.raises(ResultTimeout, match="no worker subscribes to its queue mail"):
            handle.result(timeout=0.01)
        app.queue("mail").pause()
        with pytest.raises(ResultTimeout, match="paused"):
            asyncio.run(handle.aresult(timeout=0.01))


def test_status_omits_arguments_and_errors() -> None:
    with App("memory://", eager=True) as app:
        status = app.task(name="h")(lambda password: {}[password]).enqueue("hunter2").status()
    assert (status.state, "hunter2" in repr(status)) == ("FAILED", False)
