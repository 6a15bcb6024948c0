"""A session agrees with the store, although other messages arrive between a store call and its result."""

import threading
from contextlib import contextmanager

import pytest

from taskmq._server.claims import batcher
from taskmq._server.workers import lifecycle
from tests.support.waiting import until
from tests.unit.server.kit import Socket, token

RENEWALS = {
    "renew": lambda task: {"type": "renew", "items": [token(task)]},
    "progress": lambda task: {"type": "progress", **token(task), "done": 1},
}
FINAL_MESSAGES = {
    "success": lambda task: {"type": "finish", **token(task), "outcome": "success"},
    "retry": lambda task: {"type": "finish", **token(task), "outcome": "retry", "delay_ms": 600_000},
    "release": lambda task: {"type": "release", "items": [token(task)]},
}


@contextmanager
def delayed_result(worker, message, module, function_name):
    """Let the store apply a message before the block, and the server see the result after it. Yield its ref."""
    is_stored, may_return = threading.Event(), threading.Event()
    function = getattr(module, function_name)

    def call_and_wait(*arguments):
        results = function(*arguments)
        is_stored.set()
        may_return.wait(60)
        return results

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(module, function_name, call_and_wait)
        worker.ref += 1
        worker.say(ref=worker.ref, **message)
        try:
            assert is_stored.wait(60)
            yield worker.ref
        finally:
            may_return.set()


@pytest.fixture(params=RENEWALS)
def renewal_name(request):
    return request.param


@pytest.fixture(params=FINAL_MESSAGES)
def final_message_name(request):
    return request.param


@pytest.fixture
def idle_worker(renewal_name, final_message_name, tenant):
    """Yield a worker with one slot, whose delivery has ended during a renewal."""
    tenant.submit("first")
    with Socket(tenant) as worker:
        worker.hello(capacity=1)
        task = worker.claim()[0] if final_message_name == "release" else worker.take()
        with delayed_result(worker, RENEWALS[renewal_name](task), lifecycle, "keep") as ref:
            assert worker.ask(**FINAL_MESSAGES[final_message_name](task))["type"] in ("finished", "released")
        assert worker.answer(ref)["lost"] == []
        yield worker


def test_worker_claims_the_next_task(tenant, idle_worker):
    tenant.submit("second")
    assert len(idle_worker.claim()) == 1


def test_worker_is_drained(idle_worker):
    assert idle_worker.ask("drain")["type"] == "draining"
    assert idle_worker.hear()["type"] == "drained"


def test_drain_waits_for_a_task_whose_start_is_stored(tenant, worker):
    tenant.submit("first")
    (task,) = worker.claim()
    with delayed_result(worker, {"type": "start", **token(task)}, batcher, "_exchange"):
        assert worker.ask("drain")["type"] == "draining"
        with pytest.raises(TimeoutError):
            worker.hear(timeout=0.5)
    assert worker.hear()["type"] == "started"
    assert worker.ask("finish", **token(task), outcome="success")["state"] == "SUCCEEDED"
    assert worker.hear()["type"] == "drained"


def test_renewal_restores_a_delivery_that_has_expired_only_in_the_session(tenant):
    tenant.submit("first")
    tenant.submit("second")
    with Socket(tenant) as worker:
        session_id = worker.hello(capacity=1)["session_id"]
        session = tenant.application.hub.sessions[session_id]
        task = worker.take()
        with delayed_result(worker, RENEWALS["renew"](task), lifecycle, "keep") as ref:
            session.held[task["task_id"], task["epoch"]].until = 0
            until(lambda: not session.held)
        assert worker.answer(ref)["lost"] == []
        assert session.room() == 0
        assert worker.ask("finish", **token(task), outcome="success")["state"] == "SUCCEEDED"
        assert len(worker.claim()) == 1


def test_drain_ends_with_a_warning_if_the_hand_back_fails(tenant, worker, monkeypatch, caplog):
    def fail(*arguments):
        raise TimeoutError

    tenant.submit("first")
    assert len(worker.claim()) == 1
    monkeypatch.setattr(batcher, "_exchange", fail)
    assert worker.ask("drain")["type"] == "draining"
    assert worker.hear()["type"] == "drained"
    assert "could not hand back reserved tasks" in caplog.text
