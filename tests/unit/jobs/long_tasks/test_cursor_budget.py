"""Which moves of a cursor renew the retry budget."""

import pytest

from taskmq import App, Defer, Retry, TaskState, current
from taskmq.testing import Sandbox


def run_until_finished(body):
    """Return the final state and the number of runs of a task with two attempts that calls ``body(task, run)``."""
    runs = []

    def handler():
        runs.append(None)
        if len(runs) < 10:
            body(current(), len(runs))

    with App("memory://") as app:
        task = app.task(name="export", retry=Retry(max_attempts=2, base="1s"))(handler)
        with Sandbox(app) as tasks:
            handle = task.enqueue()
            tasks.run("1h", raise_errors=False)
            return handle.state(), len(runs)


def sweep(task, end):
    for row in range(end + 1):
        task.advance("rows", row)


def test_failing_at_the_same_position_uses_up_the_attempts():
    def body(task, run):
        sweep(task, 3)
        raise OSError

    assert run_until_finished(body) == (TaskState.FAILED, 3)


@pytest.mark.parametrize("ends", [range(3, 12), range(12, 3, -1), [3, 3, 4, 4, 5, 5, 6, 6, 7]])
def test_failing_at_a_new_position_renews_the_budget(ends):
    def body(task, run):
        sweep(task, ends[run - 1])
        raise OSError

    assert run_until_finished(body) == (TaskState.SUCCEEDED, 10)


def test_new_checkpoint_renews_the_budget_at_the_same_position():
    def body(task, run):
        sweep(task, 3)
        task.checkpoint(f"step-{run}", int)
        raise OSError

    assert run_until_finished(body) == (TaskState.SUCCEEDED, 10)


def test_complete_sweep_renews_the_budget_at_the_same_position():
    def body(task, run):
        if run % 2:
            raise OSError
        sweep(task, 3)
        raise Defer("1s")

    assert run_until_finished(body) == (TaskState.SUCCEEDED, 10)


@pytest.mark.parametrize("is_coroutine", [False, True])
def test_replaying_sandbox_finishes_a_handler_that_moves_its_cursor_back(is_coroutine):
    app = App("memory://")

    def sweep():
        for row in range(4):
            current().advance("row", row)

    async def asweep():
        for row in range(4):
            await current().aadvance("row", row)

    task = app.task(name="sweep")(asweep if is_coroutine else sweep)
    with Sandbox(app, replay=True) as sandbox:
        handle = task.enqueue()
        assert (sandbox.run(), handle.state()) == (5, TaskState.SUCCEEDED)


def test_replaying_sandbox_finishes_a_handler_whose_cursor_differs_in_every_run(monkeypatch):
    monkeypatch.setattr("taskmq._jobs.long_tasks.positions.MAX_CURSOR_REPLAYS", 5)
    app = App("memory://")
    task = app.task(name="stamp")(lambda: current().advance("seen", current().epoch))
    with Sandbox(app, replay=True) as sandbox:
        handle = task.enqueue()
        assert (sandbox.run(), handle.state()) == (6, TaskState.SUCCEEDED)
