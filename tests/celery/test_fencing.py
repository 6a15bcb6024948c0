"""An attempt that has lost its task leaves the result backend to the attempt that holds it."""

from __future__ import annotations

import time

import pytest

import taskmq.celery
from taskmq import current
from taskmq.celery.worker import load
from taskmq.outcome import Yield
from taskmq.transport.base import Settle, Settlement
from tests.celery.project import define


@pytest.mark.parametrize("is_lost", [False, True])
def test_result_is_stored_only_by_the_attempt_that_holds_the_task(app, is_lost):
    native = taskmq.celery.app_for(app)

    def charge():
        context = current()
        if context.epoch == 1:
            context._delivery.lease_until = time.time_ns() // 1000  # as after a freeze
            if is_lost:
                native.store.settle(Settle(items=[Settlement(context._delivery, Yield())]))
        return f"attempt {context.epoch}"

    result = define(app, "charge", charge, acks_late=True).delay()
    with load(app).worker(concurrency=1, prefetch=0) as worker:
        assert worker.drain(30)
    assert result.get(timeout=30) == ("attempt 2" if is_lost else "attempt 1")
