"""Creating and deleting namespaces and environments over HTTP, and audit log retention."""

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import insert

from taskmq._model.message import Message
from taskmq._server import environments, node
from taskmq._server.database import tenants
from taskmq._server.database.tables import audit
from taskmq._server.environments import NotEmpty
from taskmq._server.permissions import BOOTSTRAP, Grant
from taskmq._stores.base import Enqueue
from taskmq._utils.clock import SystemClock
from tests.support.waiting import until
from tests.unit.server.http_kit import error
from tests.unit.server.kit import Running
from tests.unit.server.token_kit import READ, make, pages

DAY = 86_400_000_000
HOURLY = {"task": {"queue": "initial", "handler": "h"}, "trigger": {"type": "interval", "every_ms": 3_600_000}}


@pytest.fixture
def owner(server: Running, request: pytest.FixtureRequest) -> Iterator[Running]:
    """Return a view of a new application, with a token that manages its environments and their tokens."""
    name = "".join(c if c.isalnum() else "-" for c in request.node.name)[:100]
    scopes = map(Grant, (*BOOTSTRAP, "tokens:manage", "environments:manage"))
    seen = server.seen_by(*server.grant(*scopes, application=name, namespace=name))
    yield seen
    seen.http.close()


def staging(owner: Running) -> Running:
    """Create an environment with a queue, and return a view with that environment's token."""
    response = owner.http.post(
        "/v1/environments", json={"namespace": f"of-{owner.environment}", "environment": "staging"}
    )
    assert response.is_success, response.text
    environment_id = response.json()["data"]["environment_id"]
    token = make(owner, *({"scope": scope} for scope in BOOTSTRAP), environment_id=environment_id)["token"]
    seen = owner.seen_by(token, environment_id)
    assert seen.http.post("/v1/queues", json={"name": "initial"}).status_code == 201
    return seen


def test_environment_management_is_limited_to_own_application(server: Running, owner: Running) -> None:
    name = owner.http.get("/v1/tokens/self").json()["data"]["application"]
    manager = server.seen_by(*server.grant(Grant("tokens:manage"), application=name, namespace=name))
    http, body = owner.http, {"namespace": "lab", "environment": "staging"}
    first, repeated = (http.post("/v1/environments", json=body) for _ in range(2))
    assert (first.status_code, repeated.status_code) == (201, 200)
    created = http.get(first.headers["location"]).json()["data"]
    assert first.json()["data"] == repeated.json()["data"] == created
    environment_id = created["environment_id"]
    token = make(owner, {"scope": "queues:manage"}, environment_id=environment_id)
    with owner.client(token["token"]) as staged:
        who = staged.get("/v1/tokens/self").json()["data"]
        assert (who["namespace"], who["environment"]) == ("lab", "staging")
        assert staged.post("/v1/queues", json={"name": "initial"}).status_code == 201
    assert [item["token_id"] for item in pages(owner, "/v1/tokens", environment_id=environment_id)] == [
        token["token_id"]
    ]
    actions = [line["action"] for line in pages(owner, "/v1/audit", environment_id=environment_id)]
    assert actions == ["queue.create", "token.create", "environment.create"]
    other_tenant, foreign = server.grant(Grant("tasks:read"), application="rival", namespace="rival")
    listed = {item["environment_id"] for item in pages(owner, "/v1/environments")}
    assert {environment_id, owner.environment} <= listed
    assert foreign not in listed
    conflict = http.post("/v1/environments", json={"namespace": "rival", "environment": "x"})
    assert error(conflict) == (409, "ALREADY_EXISTS", "namespace")
    new = {"name": "t", "scopes": [READ]}
    for response in (
        http.get(f"/v1/environments/{foreign}"),
        http.get("/v1/tokens", params={"environment_id": foreign}),
        http.get("/v1/audit", params={"environment_id": foreign}),
        http.delete(f"/v1/tokens/{other_tenant[4:20]}"),
        http.post("/v1/tokens", json={**new, "environment_id": foreign}),
        manager.http.get("/v1/tokens", params={"environment_id": environment_id}),
        manager.http.get(f"/v1/tokens/{token['token_id']}"),
        manager.http.post("/v1/tokens", json={**new, "environment_id": environment_id}),
    ):
        assert error(response)[:2] == (404, "NOT_FOUND"), response.request.url
    manager.http.close()


def test_deleting_environment_removes_its_data(owner: Running) -> None:
    staged = staging(owner)
    path = f"/v1/environments/{staged.environment}"
    task = staged.submit("k")
    schedule = staged.http.post("/v1/schedules", json={"name": "hourly", "definition": HOURLY})
    assert schedule.status_code == 201
    refused = owner.http.delete(path)
    assert (error(refused)[:2], refused.json()["error"]["details"]) == (
        (409, "FAILED_PRECONDITION"), {"state": "not_empty"},
    )  # fmt: skip
    staged.submit("more")
    for task_id in (task["task_id"], staged.submit("more")["task_id"]):
        staged.http.post(f"/v1/tasks/{task_id}/cancel")
    assert owner.http.delete(path).json()["data"] == {"environment_id": staged.environment, "deleted": True}
    assert staged.http.post("/v1/queues", json={"name": "late"}).status_code == 401
    until(lambda: staged.http.get("/v1/tokens/self").status_code == 401)
    assert [error(owner.http.request(method, path))[0] for method in ("GET", "DELETE")] == [404, 404]
    (line,) = (line for line in pages(owner, "/v1/audit") if line["action"] == "environment.delete")
    assert line["detail"] == {"namespace": f"of-{owner.environment}", "environment": "staging"}
    assert owner.application.node.stores.of(staged.environment).schedule_names() == []  # type: ignore[attr-defined]
    recreated = staging(owner)
    assert recreated.environment != staged.environment
    assert recreated.http.get("/v1/tasks").json()["data"]["items"] == []
    recreated.http.close()
    staged.http.close()


def test_token_cannot_delete_own_environment(owner: Running) -> None:
    assert error(owner.http.delete(f"/v1/environments/{owner.environment}"))[:2] == (409, "FAILED_PRECONDITION")
    assert owner.http.get(f"/v1/environments/{owner.environment}").status_code == 200


def test_concurrent_submit_prevents_environment_deletion(owner: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """A task enqueued between the check and the deletion is kept, and its queue still accepts tasks."""
    staged = staging(owner)
    store = staged.store
    close = store.close_queue

    def close_late(queue: str) -> None:
        store.enqueue(Enqueue(messages=[Message(id="1" * 32, queue=queue, handler="h", body=b"{}")]))
        close(queue)

    monkeypatch.setattr(store, "close_queue", close_late)
    notes: list[Any] = []
    with pytest.raises(NotEmpty):
        environments.delete(owner.database, owner.application.node.stores, staged.environment, notes.append)
    assert notes == []
    staged.submit("k")
    assert len(staged.http.get("/v1/tasks").json()["data"]["items"]) == 2
    staged.http.close()


def test_namespace_belongs_to_application_until_deleted(server: Running, owner: Running) -> None:
    http, name = owner.http, f"lab-{owner.environment}"
    first, repeated = (http.post("/v1/namespaces", json={"namespace": name}) for _ in range(2))
    assert (first.status_code, repeated.status_code) == (201, 200)
    path = first.headers["location"]
    assert first.json()["data"] == repeated.json()["data"] == http.get(path).json()["data"]
    assert pages(owner, "/v1/namespaces")[0] == first.json()["data"]
    other_tenant = server.seen_by(*server.grant(Grant("environments:manage"), application="rival", namespace="rival"))
    assert error(other_tenant.http.post("/v1/namespaces", json={"namespace": name})) == (
        409,
        "ALREADY_EXISTS",
        "namespace",
    )
    assert [error(other_tenant.http.request(method, path))[0] for method in ("GET", "DELETE")] == [404, 404]
    created = http.post("/v1/environments", json={"namespace": name, "environment": "e"}).json()["data"]
    assert error(http.delete(path))[:2] == (409, "FAILED_PRECONDITION")
    http.delete(f"/v1/environments/{created['environment_id']}")
    assert http.delete(path).json()["data"]["deleted"]
    assert other_tenant.http.post("/v1/namespaces", json={"namespace": name}).status_code == 201
    other_tenant.http.close()


def test_audit_entries_expire_after_retention(owner: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    make(owner, READ)
    now, audit_days = SystemClock().now(), owner.application.node.settings.audit_days
    ages = {f"{number:032x}": audit_days + (1 if number < 3 else -1) for number in range(4)}
    line = {"environment_id": owner.environment, "actor": "cli", "action": "old", "subject": "x"}
    with owner.database.write() as connection:
        rows = [{"audit_id": audit_id, "at": now - days * DAY, **line} for audit_id, days in ages.items()]
        connection.execute(insert(audit), rows)
    monkeypatch.setattr(node, "FORGET_BATCH", 2)
    assert [owner.application.node._forget() for _ in range(2)] == [True, False]
    with owner.database.read() as connection:
        actions = [row["action"] for row in tenants.list_notes(connection, 10, owner.environment)]
    assert actions.count("old") == 1
    assert "token.create" in actions
