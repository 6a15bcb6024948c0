"""A renewal whose result arrives after the end of its delivery does not occupy the worker slot again."""

from __future__ import annotations

import threading
from contextlib import contextmanager

import pytest

from taskmq.server.workers import lifecycle
from tests.server.kit import Socket, token

RENEWALS = {
    "renew": lambda task: {"type": "renew", "items": [token(task)]},
    "progress": lambda task: {"type": "progress", **token(task), "done": 1},
}
ENDINGS = {
    "success": lambda task: {"type": "finish", **token(task), "outcome": "success"},
    "retry": lambda task: {"type": "finish", **token(task), "outcome": "retry", "delay_ms": 600_000},
    "release": lambda task: {"type": "release", "items": [token(task)]},
}

pytestmark = [pytest.mark.parametrize("renewal", RENEWALS), pytest.mark.parametrize("ending", ENDINGS)]


@contextmanager
def delayed_renewal(worker, message, monkeypatch):
    """Let the store renew a lease before the block, and let the server see the result after the block."""
    is_renewed, may_return = threading.Event(), threading.Event()
    keep = lifecycle.keep

    def keep_and_wait(*arguments):
        results = keep(*arguments)
        is_renewed.set()
        may_return.wait(60)
        return results

    monkeypatch.setattr(lifecycle, "keep", keep_and_wait)
    worker.ref = ref = worker.ref + 1
    worker.say(ref=ref, **message)
    try:
        assert is_renewed.wait(60)
        yield
    finally:
        may_return.set()
    assert worker.answer(ref)["lost"] == []


@pytest.fixture
def idle_worker(renewal, ending, tenant, monkeypatch):
    """Yield a worker with one slot, whose delivery has ended during a renewal."""
    tenant.submit("first")
    with Socket(tenant) as worker:
        worker.hello(capacity=1)
        task = worker.claim()[0] if ending == "release" else worker.take()
        with delayed_renewal(worker, RENEWALS[renewal](task), monkeypatch):
            assert worker.ask(**ENDINGS[ending](task))["type"] in ("finished", "released")
        yield worker


def test_worker_claims_the_next_task(tenant, idle_worker):
    tenant.submit("second")
    assert len(idle_worker.claim()) == 1


def test_worker_is_drained(idle_worker):
    assert idle_worker.ask("drain")["type"] == "draining"
    assert idle_worker.hear()["type"] == "drained"
