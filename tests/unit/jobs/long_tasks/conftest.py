"""Fixtures for the tests of long tasks."""

import time

import pytest

from taskmq._worker.execution import long_tasks


@pytest.fixture
def slow_handler_thread(monkeypatch):
    """Let the event loop run between the end of a coroutine and the end of its attempt, as on a busy worker."""
    end_attempt = long_tasks.end_attempt
    monkeypatch.setattr(long_tasks, "end_attempt", lambda *args: time.sleep(0.5) or end_attempt(*args))
