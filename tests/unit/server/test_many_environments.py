"""One server with many environments: shared resources and maintenance."""

import os
from contextlib import closing
from pathlib import Path

import pytest

from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._server import node
from taskmq._server.claims import driver
from taskmq._server.database import migrations
from taskmq._server.stores import Stores
from taskmq._stores.base import Enqueue, Maintain, Wait
from tests.support.waiting import until
from tests.unit.server.databases import KINDS, database
from tests.unit.server.kit import Running, running


@pytest.mark.parametrize("kind", KINDS)
def test_environments_share_connections_and_nothing_else(kind: str, tmp_path: Path) -> None:
    """Twenty environments use as many files as two. Their tasks are separate, and one query finds all due work."""
    url = database(kind, tmp_path)
    migrations.up(url)

    def use(environment_name: str) -> int:
        stores.of(environment_name).maintain(Maintain())
        assert not stores.of(environment_name).wait(Wait(queues=["q"], timeout=0.001))
        return len(os.listdir("/proc/self/fd"))

    with closing(Stores(url)) as stores:
        use("e0")
        until(lambda: use("e0") == use("e1"))  # a thread that listens has its connection a moment later
        before = use("e1")
        assert max(use(f"e{number}") for number in range(2, 20)) <= before
        due = Moment(20_000, relative=True)
        task = Message(id=new_id(), queue="q", handler="h", body=b'{"args":[]}', run_after=due)
        stores.of("e7").enqueue(Enqueue(messages=[task]))
        until(stores.of("e3").namespaces_with_due_work)
        assert stores.of("e3").namespaces_with_due_work() == {"e7"}
        assert stores.of("e7").wait(Wait(queues=["q"], timeout=5.0))
        assert not stores.of("e3").wait(Wait(queues=["q"], timeout=0.001))


def test_sweep_finds_due_work_among_many_environments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A delayed task and a schedule's tick run in environments whose turn never comes."""
    monkeypatch.setattr(node, "SWEEP_BATCH", 0)
    monkeypatch.setattr(driver, "MAX_LISTENERS", 0)
    with running(tmp_path) as own_server:
        tenants = [own_server.tenant(f"e{number}") for number in range(3)]
        expiring = tenants[0].submit("a", delay_ms=50, expires_ms=100)
        task = {"queue": "initial", "handler": "h"}
        definition = {"task": task, "trigger": {"type": "interval", "every_ms": 1000}}
        assert tenants[1].http.post("/v1/schedules", json={"name": "s", "definition": definition}).status_code == 201

        def state(tenant: Running) -> list[str]:
            return [item["state"] for item in tenant.http.get("/v1/tasks").json()["data"]["items"]]

        until(lambda: tenants[0].task(expiring["task_id"])["state"] == "EXPIRED")
        until(lambda: state(tenants[1]))
        assert state(tenants[2]) == []
        for tenant in tenants:
            tenant.http.close()
