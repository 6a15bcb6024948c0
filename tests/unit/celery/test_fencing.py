"""An attempt that has lost its task leaves the result backend to the attempt that holds it."""

import time
import uuid

import pytest

import taskmq.celery
from taskmq import current
from taskmq._app.context.context import Context
from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Extend, Renewal, Settle, Settlement
from taskmq._utils.clock import SECOND, SystemClock, monotonic
from taskmq._worker.pools.processes import protocol
from taskmq.celery.fencing import Fence
from taskmq.celery.worker import load
from taskmq.outcome import Ack, Yield
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until
from tests.unit.celery.project import define

HOUR = 3600 * SECOND


@pytest.mark.parametrize("is_lost", [False, True])
@pytest.mark.parametrize("store_clock_offset", [0, HOUR])
def test_result_is_stored_only_by_the_attempt_that_holds_the_task(app, monkeypatch, is_lost, store_clock_offset):
    monkeypatch.setattr(SystemClock, "now", lambda _: time.time_ns() // 1000 + store_clock_offset)
    native = taskmq.celery.app_for(app)

    def charge():
        context = current()
        if context.epoch == 1:
            context._delivery.lease_until = native.store.now() - SECOND  # as after a freeze
            if is_lost:
                native.store.settle(Settle(items=[Settlement(context._delivery, Yield())]))
        return f"attempt {context.epoch}"

    result = define(app, "charge", charge, acks_late=True).delay()
    with load(app).worker(concurrency=1, prefetch=0) as worker:
        assert worker.drain(30)
    assert result.get(timeout=30) == ("attempt 2" if is_lost else "attempt 1")


def test_child_process_receives_the_estimate_of_the_stores_time():
    claimed = Delivery("id", "celery", "charge", b"{}", 0, 1, 1, 1, 0, 0, _monotonic_offset=-monotonic())
    assert 0 <= protocol.delivery(protocol.work(1, 0.0, claimed))._store_time() < HOUR


@pytest.fixture
def rabbitmq_store(app, monkeypatch, tmp_path):
    monkeypatch.setenv("TASKMQ_URL", rabbitmq_server().url(state=f"sqlite:///{tmp_path}/state.db"))
    monkeypatch.setenv("TASKMQ_NAMESPACE", uuid.uuid4().hex)
    store = taskmq.celery.app_for(app).store
    assert store.name == "amqp"
    yield store
    store.flush()


@GROUP
@pytest.mark.parametrize("has_record", [False, True])
def test_task_on_rabbitmq_stores_its_result_after_its_first_lease(app, rabbitmq_store, has_record):
    def encode():
        delivery = current()._delivery
        if has_record:
            rabbitmq_store.extend(Extend(items=[Renewal(delivery, started=True)]))
        delivery.lease_until = 0  # as in a child process, which is not told of renewals
        return "encoded"

    result = define(app, "encode", encode, acks_late=True).delay()
    with load(app).worker(concurrency=1):
        until(lambda: app.backend.get_task_meta(result.id, cache=False)["result"] == "encoded")


@GROUP
def test_task_on_rabbitmq_is_lost_once_a_later_delivery_has_ended(app, rabbitmq_store):
    result = define(app, "encode", lambda: None, acks_late=True).delay()
    claim, deliveries = Claim(queues=["celery"], limit=1, worker="w", lease=0), []

    def claim_task():
        claimed = rabbitmq_store.claim(claim).deliveries
        deliveries.extend(claimed)
        return claimed

    for outcome in (Yield(), Ack()):
        until(claim_task)
        rabbitmq_store.settle(Settle(items=[Settlement(deliveries[-1], outcome)]))
    fences = [Fence(lambda: rabbitmq_store, Context(item, None), result.id, may_wait=False) for item in deliveries]
    assert [fence.has_lost_task() for fence in fences] == [True, False]
