"""One workflow with a bad record does not fail the others of its claim."""

import uuid

import pytest

from taskmq import App, TaskState
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._worker.execution.executor import Executor
from taskmq._worker.execution.loop import LoopThread
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server

CLAIM = Claim(queues=["default"], limit=10, worker="w", runs=False)
SQL_DAMAGE = {
    "missing stages": "DELETE FROM taskmq_stages WHERE workflow=:workflow",
    "missing stage": "DELETE FROM taskmq_stages WHERE workflow=:workflow AND first=2",
    "unreadable stage": "UPDATE taskmq_stages SET opens='[7]' WHERE workflow=:workflow AND first>0",
    "unreadable step": "UPDATE taskmq_tasks SET body='[7]' WHERE id=:step",
}


@pytest.fixture(params=["sqlite", "postgresql", "mariadb", "redis"])
def app(request, tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    if request.param == "redis":
        url = redis_server().url(f"{uuid.uuid4().hex}:")
    elif request.param != "sqlite":
        server = postgres_server() if request.param == "postgresql" else mariadb_server()
        url = server.url(server.place(uuid.uuid4().hex))
    with App(url) as app:
        yield app


def damage(store, workflow, kind):
    """Damage a chain's stages or its second step."""
    step_id = f"{workflow}000002"
    if hasattr(store, "_engine"):
        store._engine.write(lambda session: session.execute(SQL_DAMAGE[kind], workflow=workflow, step=step_id))
        return
    command, stages = store._runner.command, store._keys.workflow("stages", workflow)
    if kind == "unreadable step":
        key = store._keys.task(step_id)
        command("SET", key, b"\n".join([*command("GET", key).split(b"\n")[:5], b"[7]"]))
    elif kind == "missing stage":
        command("ZREMRANGEBYSCORE", stages, 2, 2)
    else:
        command("DEL", stages)
        if kind == "unreadable stage":
            command("ZADD", stages, 3, "[7]")


@pytest.mark.parametrize("kind", SQL_DAMAGE)
def test_other_workflows_of_a_claim_finish(app, kind):
    add_one = app.task(name="add_one")(lambda number: number + 1)
    workflows = [app.start(add_one.step(add_one.step(add_one.step(0)))) for _ in range(3)]
    executor, deliveries = Executor(app, LoopThread()), app.store.claim(CLAIM).deliveries
    assert len(deliveries) == 3
    damage(app.store, workflows.pop(1).id[:26], kind)
    for _ in range(4):
        items = [Settlement(delivery, executor.run(delivery)) for delivery in deliveries]
        results, claimed = app.store.settle_and_claim(Settle(items=items), CLAIM)
        assert all(results)
        deliveries = claimed.deliveries
    assert [workflow.state() for workflow in workflows] == [TaskState.SUCCEEDED] * 2
    assert [workflow.result() for workflow in workflows] == [3, 3]


@pytest.mark.parametrize("kind", SQL_DAMAGE)
def test_other_workflows_are_reviewed(app, kind, monkeypatch):
    step = app.ref("h").step
    workflows = [app.start(step(step(step()))).id[:26] for _ in range(3)]
    damage(app.store, workflows[0], kind)
    reviewed, read_stages = set(), app.store.stages
    monkeypatch.setattr(app.store, "stale_workflows", lambda limit: workflows)
    monkeypatch.setattr(app.store, "stages", lambda workflow: reviewed.add(workflow) or read_stages(workflow))
    recover_workflows(app.store)
    assert reviewed >= set(workflows[1:])
