"""A debounced task that an operator retries is cancelled only if a later call has run."""

import time

import pytest

from taskmq import App, Dead, Debounce, TaskState

pytestmark = pytest.mark.simulated


def test_retried_task_runs_if_the_later_call_was_cancelled_before_it_ran():
    versions = []
    with App("memory://") as app:

        @app.task(debounce=Debounce("profile", wait=1))
        def reindex(version):
            versions.append(version)
            if len(versions) == 1:
                raise Dead("the index is down")

        with app.worker():
            first = reindex.enqueue(1)
            time.sleep(2)
            reindex.enqueue(2).cancel()
            first.retry()
            time.sleep(2)
        assert (versions, first.state()) == ([1, 1], TaskState.SUCCEEDED)
