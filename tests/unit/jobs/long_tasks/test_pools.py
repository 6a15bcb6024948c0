"""Long tasks on real workers, in every pool."""

import importlib
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Retry, current
from tests.support.signals import TIMEOUT
from tests.support.waiting import until

pytestmark = pytest.mark.simulated

POOLS = ["threads", "solo", "asyncio", "processes"]


@pytest.fixture
def notes(tmp_path: Path) -> Path:
    return tmp_path / "notes"


@pytest.fixture
def tasks(tmp_path: Path, notes: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setenv("LONG_URL", f"sqlite:///{tmp_path / 'q.db'}?synchronous=normal")
    monkeypatch.setenv("LONG_NOTES", str(notes))
    sys.modules.pop("tests.unit.jobs.long_tasks.long_handlers", None)
    module: Any = importlib.import_module("tests.unit.jobs.long_tasks.long_handlers")
    with module.app:
        yield module


@pytest.mark.parametrize("pool", POOLS)
def test_suspended_tasks_share_one_slot_and_continue_on_send(tasks: Any, notes: Path, pool: str) -> None:
    handles = [tasks.order.enqueue(), tasks.async_order.enqueue()]
    with tasks.app.worker(pool=pool, concurrency=1):
        for handle in handles:
            until(
                lambda: any(checkpoint.waiting and checkpoint.kind == "receive" for checkpoint in handle.checkpoints())  # noqa: B023
            )
        for handle in handles:
            handle.send("approval", "yes")
        assert [handle.result(TIMEOUT) for handle in handles] == [["charge", "yes"], ["async charge", "yes"]]
    assert notes.read_text().splitlines() == ["charge", "async charge"]


@pytest.mark.parametrize("pool", POOLS)
def test_every_run_takes_the_same_path(tasks: Any, notes: Path, pool: str) -> None:
    with tasks.app.worker(pool=pool, concurrency=1):
        names = tasks.saga.enqueue().result(TIMEOUT)
    assert notes.read_text().splitlines()[2:] == [f"pay {names[0]}", "ship", "refund"]


@pytest.mark.parametrize(
    ("pool", "handler"), [*((pool, "export") for pool in POOLS), ("asyncio", "async_export"), ("solo", "async_export")]
)
def test_shutdown_hands_a_cursor_task_back_without_repeating_a_row(
    tasks: Any, notes: Path, pool: str, handler: str
) -> None:
    """The grace period is long and there is one attempt, so only ``advance`` can end the first run."""
    handle = getattr(tasks, handler).enqueue()
    with tasks.app.worker(pool=pool, concurrency=1, grace=3600):
        until(notes.exists)
    assert (handle.state(), handle.info().attempt) == ("QUEUED", 0)
    with tasks.app.worker():
        last = handle.result(TIMEOUT)
    assert notes.read_text().split() == [str(row) for row in range(1, last + 1)]


def test_cursor_is_stored_while_the_handler_is_busy() -> None:
    with App("memory://") as app:
        release = threading.Event()

        @app.task
        def export() -> None:
            current().advance("rows", 5)
            release.wait(TIMEOUT)

        handle = export.enqueue()
        with app.worker():
            until(handle.checkpoints)
            assert (handle.state(), handle.checkpoints()[0].value) == ("RUNNING", 5)
            release.set()


def test_shutdown_hands_a_task_back_after_its_running_checkpoint() -> None:
    with App("memory://") as app:
        steps: list[str] = []

        @app.task(retry=Retry(max_attempts=1))
        def handler() -> None:
            current().checkpoint("first", lambda: [steps.append("first"), worker.ask_to_stop()])
            current().checkpoint("second", steps.append, "second")

        handle = handler.enqueue()
        worker = app.worker()
        worker.start()
        worker.join()
        assert steps == ["first"]
        with app.worker():
            handle.result(TIMEOUT)
        assert steps == ["first", "second"]


@pytest.mark.parametrize("pool", POOLS)
def test_children_topics_and_streams_need_only_one_slot(tasks: Any, pool: str) -> None:
    handles = [tasks.purchase.enqueue(), tasks.async_purchase.enqueue()]
    with tasks.app.worker(pool=pool, concurrency=1):
        for handle in handles:
            until(lambda: handle.status().waiting_for == ["decision"])  # noqa: B023
            handle.post("decisions", "buy")
            assert [event.value for event in handle.events()] == [[1, 2]]
            assert handle.result(TIMEOUT) == [[1, 2], "buy"]


@pytest.mark.parametrize("pool", POOLS)
def test_no_checkpoint_starts_after_a_timeout(tasks: Any, notes: Path, pool: str) -> None:
    handle = tasks.stoppable.using(timeout=0.5).enqueue()
    with tasks.app.worker(pool=pool, concurrency=1):
        until(lambda: handle.state().terminal)
    assert (handle.state(), "timeout" in handle.info().error) == ("FAILED", True)
    assert "charge" not in (notes.read_text() if notes.exists() else "")
