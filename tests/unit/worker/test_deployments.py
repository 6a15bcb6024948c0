"""With two app versions side by side, each worker runs the tasks that it knows and leaves the rest."""

import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Handle, TaskState
from taskmq._stores.base import Claim, Claimed, Store
from taskmq._worker.core import unhandled
from tests.stores.factories import STORES, WITH_CLUSTER
from tests.support.waiting import until

pytestmark = pytest.mark.simulated


@pytest.fixture
def two(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[tuple[App, App]]:
    """Two apps on one store."""
    store: Store = STORES[getattr(request, "param", "memory")](None, tmp_path)  # type: ignore[arg-type]  # the real clock
    apps = App("memory://"), App("memory://")
    for app in apps:
        app._store = store
    yield apps
    store.close()


def ended(handles: list[Handle[Any]]) -> list[Any]:
    return [handle.result(timeout=30) for handle in handles]


@pytest.mark.parametrize("two", WITH_CLUSTER, indirect=True)
def test_worker_runs_only_known_handlers(two: tuple[App, App]) -> None:
    old, new = two
    order: list[int] = []

    @old.task(name="send")
    def send(number: int) -> str:
        order.append(number)
        return "old"

    @new.task(name="send")
    def send_in(number: int, lang: str) -> str:
        order.append(number)
        return f"new {lang}"

    removed = old.task(name="gone")(lambda: "gone")
    come = new.task(name="come")(lambda: "come")
    handles: list[Handle[Any]] = []
    for number in range(0, 12, 4):
        handles += (send.using(ordered_by="a").enqueue(number), send_in.using(ordered_by="a").enqueue(number + 1, "pl"))
        handles += (come.using(ordered_by="a").enqueue(), removed.using(ordered_by="a").enqueue())
        handles += (come.enqueue(), removed.enqueue(), send.enqueue(-1), send_in.enqueue(-1, "de"))
    with ExitStack() as stack:
        for app in two:
            stack.enter_context(app.worker(concurrency=2))
        results = ended(handles)
    assert results == ["old", "new pl", "come", "gone", "come", "gone", "old", "new de"] * 3
    assert [number for number in order if number >= 0] == [0, 1, 4, 5, 8, 9]
    assert {old.get(handle.id).attempt for handle in handles} == {1}


def test_worker_does_not_reclaim_unhandled_tasks(two: tuple[App, App]) -> None:
    app, other = two
    supported = app.task(name="known")(lambda: None)
    strange = other.task(name="strange")(lambda: None)
    with app.worker(concurrency=2) as worker:
        waits = [strange.enqueue(), strange.enqueue()]
        until(lambda: worker._unhandled.pairs == (("strange", ""),))
        ended([supported.enqueue() for _ in range(20)])
        time.sleep(2 * unhandled.REVIEW_INTERVAL)
        assert max(app.get(handle.id).epoch for handle in waits) == 1
        assert {app.get(handle.id).state for handle in waits} == {TaskState.QUEUED}
        assert f"no worker of its queue knows the handler strange: {worker.name}" in app.why(waits[0].id)
        with other.worker():
            ended(waits)
        time.sleep(unhandled.REVIEW_INTERVAL + 1)
        assert worker._unhandled.pairs == ()


def test_signature_mismatch_waits_then_fails(two: tuple[App, App], caplog: pytest.LogCaptureFixture) -> None:
    """No matching worker appears. Meanwhile ``why``, the log and ``doctor`` name the mismatch."""
    old = App("memory://", misfit_wait=1.5)
    old._store = two[0].store
    task = old.task(name="send")(lambda to: to)
    handles = [old.ref("send").enqueue("me", "pl") for _ in range(5)]
    began = time.monotonic()
    with old.worker(name="w1", concurrency=1) as worker:
        until(lambda: worker._unhandled.pairs)
        assert task.enqueue("me").result(timeout=10) == "me"
        expected_error = "send(to) cannot be called this way: too many positional arguments"
        assert "worker w1 cannot call send with" in old.why(handles[0].id)
        assert expected_error in old.why(handles[0].id)
        assert [record.getMessage() for record in caplog.records if expected_error in record.getMessage()] != []
        worker._registration.renew()
        (finding,) = [finding for finding in old.doctor() if finding.check == "misfits"]
        assert "worker w1" in finding.text
        assert expected_error in finding.text
        until(lambda: all(old.get(handle.id).state is TaskState.FAILED for handle in handles))
    assert 1.5 <= time.monotonic() - began < 3
    assert {old.get(handle.id).reason for handle in handles} == {"arguments"}


@pytest.mark.parametrize("two", ["memory", "sqlite"], indirect=True)
def test_unhandled_task_does_not_wake_idle_worker(two: tuple[App, App], monkeypatch: pytest.MonkeyPatch) -> None:
    app, _ = two
    supported = app.task(name="known")(lambda: None)
    claims = 0

    def claim(params: Claim) -> Claimed:
        nonlocal claims
        claims += 1
        return original(params)

    with app.worker() as worker:
        app.ref("strange").enqueue()
        until(lambda: worker._unhandled.pairs)
        time.sleep(0.1)
        original = app.store.claim
        monkeypatch.setattr(app.store, "claim", claim)
        time.sleep(0.5)
        assert claims == 0
        supported.enqueue().result(timeout=10)
