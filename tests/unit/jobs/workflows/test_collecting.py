"""A task with one attempt survives an interruption while it collects the steps that its handler has returned."""

import threading

import pytest

from taskmq import App, Retry, TaskState
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._worker.core.failure import after_shutdown
from taskmq._worker.execution import workflows
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from taskmq.outcome import Defer
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.support.signals import TIMEOUT
from tests.support.waiting import until


def claim(app):
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    return delivery


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture
def app(clock, tmp_path):
    with App("memory://", lease=1) as app:
        app._store = STORES["memory"](clock, tmp_path)
        yield app


@pytest.fixture
def executor(app):
    loop = LoopThread()
    yield Executor(app, loop)
    loop.stop(1.0)


@pytest.fixture
def handle(app, request):
    """Return a task whose returned step has succeeded."""
    step = app.task(name="step")(lambda: 7)
    handle = app.task(name="parent", retry=Retry(max_attempts=1))(lambda: step.step()).enqueue()
    executor = request.getfixturevalue("executor")
    for _ in range(2):
        delivery = claim(app)
        app.store.settle(Settle(items=[Settlement(delivery, executor.run(delivery), 0)]))
    return handle


def test_lost_lease_does_not_fail_the_task(app, clock, handle, monkeypatch):
    conclude, extend, renewals = workflows.conclude, app.store.extend, []
    has_started, may_finish = threading.Event(), threading.Event()

    def conclude_slowly(*args):
        has_started.set()
        may_finish.wait(TIMEOUT)
        return conclude(*args)

    def record_renewal(params):
        is_running, results = has_started.is_set(), extend(params)
        renewals.append(is_running)
        return results

    monkeypatch.setattr(workflows, "conclude", conclude_slowly)
    monkeypatch.setattr(app.store, "extend", record_renewal)
    with app.worker():
        until(lambda: renewals.count(True) >= 2)

        def has_lost_lease():
            clock.advance(60)
            app.store.maintain(Maintain())
            (task,) = app.store.get([handle.id])
            return task.state is not TaskState.RUNNING or task.epoch > 2

        until(has_lost_lease)
        may_finish.set()
        assert handle.result(TIMEOUT) == 7


def test_shutdown_hands_the_task_back(app, handle):
    assert after_shutdown(claim(app)) == Defer(0)


def test_death_of_the_child_process_defers_the_task(app, handle, executor):
    assert type(executor.on_child_died(claim(app), OSError("killed"), None, 0.0)) is Defer
