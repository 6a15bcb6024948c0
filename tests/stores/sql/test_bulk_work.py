"""Bulk work takes short transactions, whose statements do not grow with their tasks."""

import pytest

from taskmq import App, Limit
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.sql import inspect
from taskmq._stores.sql.networked.session import NetworkedSession
from taskmq._stores.sql.operations import workflows
from taskmq.outcome import Ack, Dead
from tests.stores.sql.helpers import acknowledge, claim

SHAPES = {
    "orders": lambda number: {"partition": "large", "ordered_by": number // 2},
    "parked": lambda number: {"limit": Limit("api", 20), "key": f"k{number}", "key_until": "finished"},
}


class Killed(BaseException):
    """Ends a call without any cleanup."""


@pytest.fixture
def app(open_process):
    app = App("memory://")
    app._store = open_process()
    return app


@pytest.fixture
def work(app):
    return app.task(name="work", queue="q")(lambda *arguments: None)


@pytest.fixture
def count_statements(monkeypatch):
    counts, send = [], NetworkedSession.send
    monkeypatch.setattr(NetworkedSession, "send", lambda session: counts.append(len(session._pending)) or send(session))

    def count(call):
        counts.clear()
        call()
        return sum(counts)

    return count


def fail_all(store):
    while deliveries := store.claim(Claim(queues=["q"], limit=100, worker="w", runs=False)).deliveries:
        store.settle(Settle(items=[Settlement(delivery, Dead(reason="outage")) for delivery in deliveries]))


def run_all(store):
    task_ids = []
    while deliveries := claim(store, 3):
        task_ids += [delivery.id for delivery in deliveries if delivery.handler == "work"]
        acknowledge(store, deliveries)
    return task_ids


@pytest.mark.parametrize("shape", SHAPES)
def test_retry_purge_and_erasure_need_few_statements(app, work, count_statements, shape):
    app.enqueue_many(work.using(**SHAPES[shape](number)).message() for number in range(100))
    fail_all(app.store)
    assert count_statements(app.tasks(state="failed").retry_all) < 50
    assert len(claim(app.store, 20)) == 20
    app.store.claim(Claim(queues=["q"], limit=int(shape == "parked"), worker="w"))
    assert count_statements(app.queue("q").purge) < 50
    assert len(list(app.tasks(state="cancelled"))) == 80
    assert count_statements(app.tasks(state="cancelled").purge_all) < 50


def test_cancelling_ordered_chains_needs_few_statements(app, work, count_statements):
    tasks = [work.using(partition="large", ordered_by=number) for number in range(100)]
    handle = app.start([task.step(task.step()) for task in tasks])
    assert count_statements(handle.cancel) < 80
    assert claim(app.store) == []


def test_interrupted_retry_can_be_repeated_and_keeps_the_order(app, work, monkeypatch):
    def die(**_):
        raise Killed

    app.queue(work.queue).configure(on_dead="continue")
    handles = app.enqueue_many(work.using(partition="large", ordered_by=1).message() for _ in range(7))
    fail_all(app.store)
    with monkeypatch.context() as patch:
        patch.setattr(inspect, "SLICE", 3)
        patch.setattr(app.store._engine, "signal", die)
        with pytest.raises(Killed):
            app.tasks(state="failed").retry_all()
    assert app.tasks(state="failed").retry_all() == 4
    assert run_all(app.store) == [handle.id for handle in handles]


@pytest.mark.parametrize("is_killed", [False, True])
def test_steps_are_opened_in_order_between_claims(app, work, open_process, monkeypatch, is_killed):
    monkeypatch.setattr(workflows, "MAX_OPENED_STEPS", 2)
    first = work.step()
    app.start([work.using(ordered_by=1).step(first) for _ in range(9)])
    settle = Settle(items=[Settlement(claim(app.store)[0], Ack())])
    _, claimed = app.store.settle_and_claim(settle, Claim(queues=["q"], limit=1, worker="w"))
    assert claimed.more
    assert len(list(app.tasks(state="waiting", handler="work"))) == 5
    other_store = open_process()
    acknowledge(other_store, claimed.deliveries)
    if is_killed:
        recover_workflows(other_store)
    task_ids = [claimed.deliveries[0].id, *run_all(other_store if is_killed else app.store)]
    assert (len(task_ids), task_ids) == (9, sorted(task_ids))
