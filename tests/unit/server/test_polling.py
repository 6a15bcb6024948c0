"""Workers that use HTTP polling instead of a WebSocket, including abandoned claims."""

import asyncio
import itertools
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import datetime, timedelta
from http.client import HTTPConnection
from typing import Any

import pytest

from taskmq._server.database import sessions as session_rows
from tests.support.waiting import until
from tests.unit.server.kit import Running, Socket, running, token

WORKER = {"worker_id": "w-1", "capabilities": [{"handler": "h"}], "queues": ["initial"]}


def say(server: Running, step: str, **fields: Any) -> tuple[int, dict[str, Any]]:
    """Status, and the data or the error."""
    response = server.http.post(f"/v1/worker/{step}", json=fields)
    body = response.json()
    return response.status_code, body.get("data") or body["error"]


def claimed(server: Running, **fields: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """The session, and a task that it names."""
    status, data = say(server, "claim", **WORKER | fields)
    assert status == 200, data
    (task,) = data["tasks"]
    return {"session_id": data["session_id"]}, task


def test_a_task_goes_from_claim_to_finish_by_requests(tenant: Running) -> None:
    """A waiting claim gets a task that arrives; its steps have the answers of a socket's, also when repeated."""
    submitting = threading.Timer(0.3, tenant.submit, ["k"], {"payload": {"n": 10**40}})
    submitting.start()
    session, task = claimed(tenant, wait_ms=20_000)
    submitting.join()
    assert task["payload"] == {"n": 10**40}
    lease = {**session, **token(task)}
    assert [say(tenant, "start", **lease)[1].get("repeated") for _ in range(2)] == [None, True]
    assert say(tenant, "renew", **session, items=[token(task)])[1]["lost"] == []
    end = {**lease, "outcome": "success", "result": {"n": 10**40}}
    assert [say(tenant, "finish", **end)[1]["state"] for _ in range(2)] == ["SUCCEEDED"] * 2
    assert tenant.task(task["task_id"])["result"] == {"n": 10**40}
    status, error = say(tenant, "finish", **lease, outcome="retry")
    assert (status, error["code"]) == (409, "ALREADY_SETTLED")


def test_batched_steps_get_individual_results(tenant: Running) -> None:
    for key in "abc":
        tenant.submit(key)
    data = say(tenant, "claim", **WORKER, n=3)[1]
    session, (first, second, third) = {"session_id": data["session_id"]}, data["tasks"]
    items = [token(first), token(second), {"task_id": "0" * 32, "epoch": 1}]
    answers = say(tenant, "start", **session, items=items)[1]["items"]
    assert [item.get("error", {}).get("code") for item in answers] == [None, None, "LEASE_LOST"]
    assert say(tenant, "release", **session, items=[token(third)])[1]["items"] == [token(third)]
    second_session, task = claimed(tenant)
    assert (second_session, task["task_id"], task["epoch"]) == (session, third["task_id"], 2)


def test_an_empty_claim_ends_when_its_time_is_over(tenant: Running) -> None:
    began = time.monotonic()
    assert say(tenant, "claim", **WORKER, wait_ms=1500)[1]["tasks"] == []
    assert time.monotonic() - began >= 1.5


@pytest.mark.parametrize(
    ("step", "fields", "wrong"),
    [
        ("claim", {**WORKER, "n": 101}, "n"),
        ("claim", {**WORKER, "wait_ms": 20_001}, "wait_ms"),
        ("claim", {**WORKER, "capabilities": []}, "capabilities"),
        ("start", {"task_id": "0" * 32, "epoch": 1}, "session_id"),
        ("start", {"session_id": "0" * 32, "task_id": "0" * 32, "epoch": 1, "type": "start"}, "type"),
        ("finish", {"session_id": "0" * 32, "task_id": "0" * 32, "epoch": 1, "outcome": "good"}, "outcome"),
    ],
)
def test_a_wrong_field_is_named(server: Running, step: str, fields: dict[str, Any], wrong: str) -> None:
    status, error = say(server, step, **fields)
    assert (status, error["field"]) == (400, wrong)


def test_other_environment_cannot_use_session(tenant: Running, server: Running) -> None:
    tenant.submit("k")
    session, task = claimed(tenant)
    other = server.tenant("stranger")
    for name in (session["session_id"], "0" * 32):
        status, error = say(other, "start", session_id=name, **token(task))
        assert (status, error["code"]) == (409, "LEASE_LOST")
    other.http.close()
    assert say(tenant, "start", **session, **token(task))[0] == 200


def test_claim_is_cancelled_when_caller_disconnects(tenant: Running) -> None:

    def has_waiting_claim() -> bool:
        sessions = list(tenant.application.hub.sessions.values())
        return any(session.connection for session in sessions if session.environment_id == tenant.environment)

    headers = {"Authorization": f"Bearer {tenant.token}", "Content-Type": "application/json"}
    with closing(HTTPConnection("127.0.0.1", tenant.port)) as caller:
        caller.request("POST", "/v1/worker/claim", json.dumps({**WORKER, "wait_ms": 20_000}), headers)
        until(has_waiting_claim)
        assert say(tenant, "claim", **WORKER)[0] == 409
    until(lambda: not has_waiting_claim(), timeout=10)
    with Socket(tenant) as worker:
        worker.hello()
        tenant.submit("k")
        (task,) = worker.claim()
        assert (task["epoch"], task["attempt"]) == (1, 1)


def test_renewing_worker_counts_as_alive(tenant: Running) -> None:
    tenant.submit("k")
    session, task = claimed(tenant)
    say(tenant, "start", **session, **token(task))

    def seen() -> int:
        with tenant.application.node.database.read() as connection:
            return session_rows.find(connection, [session["session_id"]])[0].last_seen_at

    before = seen()
    say(tenant, "renew", **session, items=[token(task)])
    assert tenant.loop is not None
    asyncio.run_coroutine_threadsafe(tenant.application.hub._note_seen(), tenant.loop).result(10)
    assert seen() > before


@pytest.fixture(scope="module")
def two_nodes(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[Running, Running]]:
    folder = tmp_path_factory.mktemp("two_nodes")
    with running(folder) as first_node, running(folder, node="n2") as other_node:
        second_node = other_node.seen_by(first_node.token, first_node.environment)
        with closing(second_node.http):
            yield first_node, second_node


def test_task_keeps_its_options_whichever_server_gets_each_request(two_nodes: tuple[Running, Running]) -> None:
    first_node = two_nodes[0]
    assert first_node.http.post("/v1/queues", json={"name": "long", "lease_ms": 120_000}).status_code == 201
    retry = {"base_ms": 3_600_000, "jitter": False, "cap_ms": 86_400_000}
    for number, (start_node, renew_node, finish_node) in enumerate(itertools.product(two_nodes, repeat=3)):
        created = first_node.submit(f"k{number}", queue="long", retry=retry)
        session, task = claimed(first_node, queues=["long"])
        assert say(start_node, "start", **session, **token(task))[1]["lease_ms"] == 120_000
        assert say(renew_node, "renew", **session, items=[token(task)])[1]["lease_ms"] == 120_000
        retry_time = say(finish_node, "finish", **session, **token(task), outcome="retry")[1]["available_at"]
        assert datetime.fromisoformat(retry_time) >= datetime.fromisoformat(created["available_at"]) + timedelta(
            hours=1
        )


def test_timeout_ends_each_task_that_another_server_has_started(two_nodes: tuple[Running, Running]) -> None:
    first_node, second_node = two_nodes
    for key in "ab":
        first_node.submit(key, timeout_ms=1000, max_attempts=1)
        session, task = claimed(first_node)
        assert say(second_node, "start", **session, **token(task))[0] == 200
        assert first_node.task(task["task_id"], 15_000)["state"] == "FAILED"


def test_server_drops_its_expired_record_of_a_task_that_another_server_has_finished(two_nodes) -> None:
    first_node, second_node = two_nodes
    for key in "cd":
        first_node.submit(key)
        session, task = claimed(first_node)
        assert say(second_node, "start", **session, **token(task))[0] == 200
        assert say(first_node, "finish", **session, **token(task), outcome="success")[0] == 200
        records = second_node.application.hub.sessions[session["session_id"]].held
        for record in list(records.values()):
            record.until = 0
    assert list(records) == [(task["task_id"], task["epoch"])]
