"""Tokens over HTTP: creation rights, narrowing, rotation and the audit log."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from taskmq._server.database import tenants
from taskmq._server.permissions import BOOTSTRAP, WORKER, Grant
from taskmq._utils.clock import SystemClock
from tests.support.waiting import until
from tests.unit.server.http_kit import directory_name, error
from tests.unit.server.kit import Running, Socket
from tests.unit.server.token_kit import READ, SUBMIT, make, pages


@pytest.fixture
def manager(tenant: Running) -> Iterator[Running]:
    """Return a view of the test's environment with a token that can also create tokens."""
    grants = map(Grant, (*BOOTSTRAP, *WORKER, "tokens:manage"))
    seen = tenant.seen_by(*tenant.grant(*grants, environment=directory_name(tenant)))
    yield seen
    seen.http.close()


def test_token_is_created_narrowed_and_rotated(manager: Running) -> None:
    created = make(manager, READ, SUBMIT)
    path = f"/v1/tokens/{created['token_id']}"
    with manager.client(created.pop("token")) as http:
        who = http.get("/v1/tokens/self").json()["data"]
        assert (who["token_id"], who["scopes"]) == (created["token_id"], [READ, SUBMIT])
        assert http.get("/v1/tasks").status_code == 200
        assert manager.http.get(path).json()["data"] == created
        narrowed = manager.http.patch(path, json={"scopes": [SUBMIT]})
        assert narrowed.json()["data"] == {**created, "scopes": [SUBMIT]}
        until(lambda: http.get("/v1/tasks").status_code == 403)
        assert error(manager.http.patch(path, json={"scopes": [READ]}))[:2] == (403, "PERMISSION_DENIED")
        second = manager.http.post(f"{path}/rotate", json={"overlap_ms": 3_600_000}).json()["data"]
        assert (second["name"], second["scopes"]) == ("t", [SUBMIT])
        assert "expires_at" in manager.http.get(path).json()["data"]
        assert http.get("/v1/queues").status_code == 200
    path = f"/v1/tokens/{second['token_id']}"
    with manager.client(second["token"]) as http:
        assert http.get("/v1/queues").status_code == 200
        assert manager.http.post(f"{path}/rotate").status_code == 201
        until(lambda: http.get("/v1/queues").status_code == 401)
    for response in (manager.http.post(f"{path}/rotate"), manager.http.patch(path, json={"scopes": [SUBMIT]})):
        assert error(response)[:2] == (409, "FAILED_PRECONDITION")
        assert response.json()["error"]["details"] == {"state": "ended"}


def test_a_worker_whose_token_is_narrowed_claims_no_more(manager: Running) -> None:
    connect, consume = ({"scope": scope} for scope in WORKER)
    created = make(manager, connect, consume)
    with Socket(manager, created["token"]) as worker:
        assert worker.hello()["type"] == "welcome"
        assert worker.claim() == []
        manager.http.patch(f"/v1/tokens/{created['token_id']}", json={"scopes": [connect]})
        until(lambda: worker.ask("claim", queues=["initial"], n=1).get("code") == "PERMISSION_DENIED")


def test_token_cannot_grant_more_than_it_has(tenant: Running) -> None:
    queue = tenant.http.get("/v1/queues").json()["data"]["items"][0]["queue_id"]
    other = tenant.http.post("/v1/queues", json={"name": "other"}).json()["data"]["queue_id"]
    name, end = directory_name(tenant), SystemClock().now() + 3_600_000_000
    grants = (Grant("tokens:manage"), Grant("tasks:read", [queue]))
    caller = tenant.seen_by(*tenant.grant(*grants, environment=name, expires_at=end))
    future_time = (datetime.now(UTC) + timedelta(hours=2)).isoformat()
    read_scope = {"scope": "tasks:read", "queues": [queue]}
    for fields, refused in (
        ({"scopes": []}, (400, "INVALID_ARGUMENT", "scopes")),
        ({"scopes": [{"scope": "tasks:red"}]}, (400, "INVALID_ARGUMENT", "scopes[0].scope")),
        ({"scopes": [{**read_scope, "queues": []}]}, (400, "INVALID_ARGUMENT", "scopes[0].queues")),
        ({"scopes": [{**read_scope, "queues": "initial"}]}, (400, "INVALID_ARGUMENT", "scopes[0].queues")),
        ({"expires_at": "2020-01-01T00:00:00Z"}, (400, "INVALID_ARGUMENT", "expires_at")),
        ({"scopes": [read_scope, {**read_scope, "queues": ["0" * 32]}]}, (404, "NOT_FOUND", "scopes[1].queues")),
        ({"scopes": [READ]}, (403, "PERMISSION_DENIED", None)),
        ({"scopes": [{**read_scope, "queues": [queue, other]}]}, (403, "PERMISSION_DENIED", None)),
        ({"scopes": [read_scope, {"scope": "tasks:submit", "queues": [queue]}]}, (403, "PERMISSION_DENIED", None)),
        ({"scopes": [{"scope": "tokens:manage"}]}, (403, "PERMISSION_DENIED", None)),
        ({"expires_at": future_time}, (403, "PERMISSION_DENIED", None)),
    ):
        response = caller.http.post("/v1/tokens", json={"name": "t", "scopes": [read_scope], **fields})
        assert error(response) == refused, fields
    stronger = f"/v1/tokens/{tenant.token[4:20]}"
    assert error(caller.http.post(f"{stronger}/rotate"))[:2] == (403, "PERMISSION_DENIED")
    assert make(caller, read_scope)["expires_at"] == caller.http.get("/v1/tokens/self").json()["data"]["expires_at"]
    caller.http.close()


def test_tokens_of_other_environment_return_404(server: Running, manager: Running) -> None:
    theirs = server.token[4:20]
    for token_id in (theirs, "0" * 16, "%00", "x"):
        path = f"/v1/tokens/{token_id}"
        for response in (
            manager.http.get(path),
            manager.http.patch(path, json={"scopes": [READ]}),
            manager.http.delete(path),
            manager.http.post(f"{path}/rotate"),
        ):
            assert error(response)[:2] == (404, "NOT_FOUND"), response.request.url
    token_ids = [make(manager)["token_id"] for _ in range(3)]
    seen = [item["token_id"] for item in pages(manager, "/v1/tokens")]
    assert seen[:3] == token_ids[::-1]
    assert len(seen) == len(set(seen)) == 5
    assert theirs not in seen


def test_revoked_token_cannot_create_tokens(manager: Running) -> None:
    assert manager.http.get("/v1/tokens").status_code == 200
    with manager.database.write() as connection:
        tenants.revoke_token(connection, manager.token[4:20])
    response = manager.http.post("/v1/tokens", json={"name": "late", "scopes": [READ]})
    assert error(response)[:2] == (401, "UNAUTHENTICATED")
    with manager.database.read() as connection:
        assert "late" not in {row["name"] for row in tenants.list_tokens(connection, manager.environment)}


def test_audit_log_records_actor_and_change(manager: Running) -> None:
    http = manager.http
    token_id = make(manager)["token_id"]
    for _ in range(2):
        queue_id = http.post("/v1/queues", json={"name": "mail"}).json()["data"]["queue_id"]
    queue = f"/v1/queues/{queue_id}"
    http.patch(queue, json={"weight": 3})
    http.post(f"{queue}/purge", json={"states": ["QUEUED"]})
    http.post(f"{queue}/partitions", json={"partition": "p", "action": "pause"})
    definition = {"task": {"queue": "mail", "handler": "h"}, "trigger": {"type": "interval", "every_ms": 3_600_000}}
    response = http.post("/v1/schedules", json={"name": "hourly", "definition": definition})
    schedule, schedule_id = response.headers["location"], response.json()["data"]["schedule_id"]
    for _ in range(2):
        http.post(f"{schedule}/pause")
    http.delete(schedule)
    for _ in range(2):
        http.delete(f"/v1/tokens/{token_id}")
    lines = pages(manager, "/v1/audit")
    assert {line["actor"] for line in lines} == {manager.token[4:20]}
    assert [(line["action"], line["subject"], line["detail"]) for line in reversed(lines)] == [
        ("token.create", token_id, {"name": "t", "scopes": [READ]}),
        ("queue.create", queue_id, {"name": "mail"}),
        ("queue.change", queue_id, {"name": "mail", "weight": 3}),
        ("queue.purge", queue_id, {"name": "mail", "cancelled": 0}),
        ("partition.pause", queue_id, {"name": "mail", "partition": "p"}),
        ("schedule.create", schedule_id, {"name": "hourly"}),
        ("schedule.pause", schedule_id, {"name": "hourly"}),
        ("schedule.delete", schedule_id, {"name": "hourly"}),
        ("token.revoke", token_id, {"name": "t"}),
    ]
