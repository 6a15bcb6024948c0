"""An error of use fails its task at the first attempt, in a worker and in a sandbox."""

import asyncio

import pytest

from taskmq import App, Dead, EncryptionError, InvalidArgument, QueueFull, Retry, TaskFailed, TaskState, current
from taskmq.testing import Sandbox
from tests.support.waiting import until

pytestmark = pytest.mark.simulated


@pytest.fixture
def app():
    with App("memory://") as app:

        @app.task(name="charge", key=lambda invoice, **_: invoice)
        def charge(invoice: int, amount: int) -> None:
            if amount < 0:
                raise Dead("a negative amount")

        yield app


def conflict_keys(charge):
    charge.enqueue(1, 10)
    charge.enqueue(1, 20)


def conflict_in_group(charge):
    try:
        conflict_keys(charge)
    except Exception as error:
        raise ExceptionGroup("several", [OSError(), error]) from None


def conflict_in_one_call(charge):
    charge._app.enqueue_many([charge.using(key_until="finished").message(1, amount) for amount in (10, 20)])


def conflict_in_checkpoint(charge):
    current().using(retry=Retry(max_attempts=5)).checkpoint("charge", conflict_keys, charge)


MISTAKES = {
    "key": (conflict_keys, "IdempotencyConflict"),
    "group": (conflict_in_group, "ExceptionGroup"),
    "one call": (conflict_in_one_call, "IdempotencyConflict"),
    "checkpoint": (conflict_in_checkpoint, "IdempotencyConflict"),
    "argument": (lambda charge: charge.enqueue("one", 10), "InvalidArgument"),
    "step": (lambda charge: charge.step(1, 10), "a step cannot keep the key of charge"),
    "wait": (lambda charge: charge.enqueue(1, 10).result(), "waits for the result of a task"),
    "child": (lambda charge: current().result(current().spawn("a", charge.message(1, -1))), "TaskFailed"),
    "expired child": (
        lambda charge: current().result(current().spawn("a", charge.using(expires=0).message(1, 1))),
        "TaskFailed",
    ),
}


def run_for_an_hour(app, runner, handler):
    if runner == "sandbox":
        with Sandbox(app) as sandbox:
            handle = handler.enqueue()
            sandbox.run("1h", raise_errors=False)
            return handle.info()
    with app.worker(concurrency=2):
        handle = handler.enqueue()
        until(lambda: handle.state().terminal)
        return handle.info()


@pytest.mark.parametrize("runner", ["worker", "sandbox"])
@pytest.mark.parametrize("mistake", MISTAKES)
def test_error_of_use_is_not_retried(app, runner, mistake):
    call, error = MISTAKES[mistake]
    info = run_for_an_hour(app, runner, app.task(name="sale")(lambda: call(app.handlers["charge"])))
    assert (info.state, info.attempt) == (TaskState.FAILED, 1)
    assert error in info.error


def test_blocking_call_in_a_coroutine_is_not_retried(app):
    @app.task(name="sale")
    async def sale():
        await asyncio.sleep(0)
        app.handlers["charge"].enqueue(1, 10).result(timeout=5)

    info = run_for_an_hour(app, "sandbox", sale)
    assert (info.attempt, "would stop the worker's event loop" in info.error) == (1, True)


@pytest.mark.parametrize(
    "error", [ValueError(), EncryptionError("no key"), QueueFull("full", queue="q", max_queued=1, queued=1)]
)
def test_other_errors_are_retried(app, error):
    @app.task(name="sale", retry=Retry(max_attempts=3))
    def sale():
        raise error

    assert run_for_an_hour(app, "sandbox", sale).attempt == 3


@pytest.mark.parametrize("key_until", ["started", "finished"])
def test_conflict_that_ends_with_another_task_is_retried(app, key_until):
    charge = app.handlers["charge"].using(key_until=key_until)
    sale = app.task(name="sale", queue="sales")(lambda: charge.enqueue(1, 20).id)
    with Sandbox(app) as sandbox:
        app.queue("default").pause()
        charge.enqueue(1, 10)
        handle = sale.enqueue()
        sandbox.run("1m", raise_errors=False)
        assert handle.state() is TaskState.RETRYING
        app.queue("default").resume()
        sandbox.run("1h", raise_errors=False)
        assert app.handle(handle.result()).info().args == [1, 20]


def test_conflict_with_the_running_task_is_not_retried(app):
    @app.task(name="sync", key="sync", key_until="finished")
    def sync(page: int = 1) -> None:
        sync.enqueue(page + 1)

    info = run_for_an_hour(app, "sandbox", sync)
    assert (info.state, info.attempt, "IdempotencyConflict" in info.error) == (TaskState.FAILED, 1, True)


def test_sandbox_lets_a_handler_wait_for_another_queue(app):
    sale = app.task(name="sale", queue="sales")(lambda: app.handlers["charge"].enqueue(1, 10).result())
    assert run_for_an_hour(app, "sandbox", sale).state is TaskState.SUCCEEDED


def test_step_with_a_constant_key_is_rejected(app):
    report = app.task(name="report", key="daily")(lambda: None)
    with pytest.raises(InvalidArgument, match=r"using\(key=None\)"):
        report.step()
    assert [step.key for step in app.start(report.using(key=None).step()).steps()] == [None]


@pytest.mark.parametrize(("never", "state"), [((), "SUCCEEDED"), ((TaskFailed,), "FAILED")])
def test_policy_that_lists_task_failed_retries_the_parent(app, never, state):
    @app.task
    def ask_supplier(number: int) -> int:
        if number == 1:
            raise Dead("sold out")
        return number

    @app.task(retry=Retry(max_attempts=3, on=(TaskFailed,), never=never))
    def buy() -> int:
        task = current()
        return task.result(task.spawn(f"supplier-{task.attempt}", ask_supplier.message(task.attempt)))

    with Sandbox(app) as sandbox:
        handle = buy.enqueue()
        sandbox.run("1h", raise_errors=False)
        assert handle.state() == state
