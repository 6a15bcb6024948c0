"""A long task learns of a request to cancel from its own writes, long before the next heartbeat."""

import pytest

from taskmq import App, TaskState
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.unit.jobs.long_tasks.long_task_kit import cancel_during_a_step


@pytest.mark.parametrize("store", IMPLEMENTATIONS)
def test_no_step_follows_one_during_which_the_task_was_cancelled(store, tmp_path):
    with App("memory://", lease="10m") as app:
        app._store = STORES[store](FakeClock(), tmp_path)
        assert cancel_during_a_step(app) == (TaskState.CANCELLED, [])


def test_coroutine_is_cancelled_at_its_next_call():
    with App("memory://", lease="10m") as app:
        assert cancel_during_a_step(app, is_async=True) == (TaskState.CANCELLED, ["CancelledError"])


@pytest.mark.parametrize("is_async", [False, True])
def test_task_that_is_cancelled_during_its_last_step_succeeds(is_async):
    with App("memory://", lease="10m") as app:
        assert cancel_during_a_step(app, is_async=is_async, is_last=True) == (TaskState.SUCCEEDED, [])
