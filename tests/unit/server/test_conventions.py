"""Rules for every request: the order of checks, limit errors, and isolation between tenants."""

import json
import re
import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from websockets.exceptions import InvalidStatus

from taskmq._server.app import ROUTES
from taskmq._server.http.requests import FORMS
from taskmq._server.permissions import Grant
from taskmq._server.workers.messages import KINDS
from taskmq.client import Client
from tests.unit.server.http_kit import JSON, TASK, error
from tests.unit.server.kit import Running, Socket, running, token
from tests.unit.server.store_faults import faulty

KEY = {"Idempotency-Key": "k"}


def test_first_failing_check_determines_status(tmp_path: Path) -> None:
    """404 path, 405, 401, 403 scope, 429, 415, 400, 404 resource, 403 queue, 412, 409."""
    with running(tmp_path, request_rate=0.001, request_burst=20) as own_server:
        reader, _ = own_server.grant(Grant("tasks:read"))
        other = own_server.http.post("/v1/queues", json={"name": "other"}).json()["data"]["queue_id"]
        created = own_server.submit("k", priority=1)
        queue = f"/v1/queues/{created['queue_id']}"
        limited, _ = own_server.grant(Grant("queues:manage", [other]), Grant("tasks:submit", [other]))
        bad = {"content": b"{", "headers": {"Content-Type": "text/plain"}}
        with (
            own_server.client(None) as missing,
            own_server.client(reader) as without,
            own_server.client(limited) as elsewhere,
        ):
            assert error(missing.put("/v9", **bad))[0] == 404
            assert error(missing.put("/v1/tasks", **bad))[0] == 405
            assert error(missing.post("/v1/tasks", **bad))[0] == 401
            assert error(without.post("/v1/tasks", **bad))[0] == 403
            assert error(own_server.http.post("/v1/tasks", **bad))[0] == 415
            assert error(own_server.http.post("/v1/tasks", content=b"{", headers=JSON))[0] == 400
            assert error(own_server.http.patch(f"/v1/queues/{'0' * 32}", content=b"{", headers=JSON))[0] == 400
            stale = {**JSON, "If-Match": '"9"'}
            assert (
                error(own_server.http.patch(f"/v1/queues/{'0' * 32}", json={"order": "strict"}, headers=stale))[0]
                == 404
            )
            assert error(elsewhere.patch(queue, json={"order": "strict"}, headers=stale))[0] == 403
            assert error(own_server.http.patch(queue, json={"order": "strict"}, headers=stale))[0] == 412
            assert error(own_server.http.patch(queue, json={"order": "aging"}))[0] == 409
            assert error(own_server.http.delete(queue, headers={"If-Match": '"9"'}))[0] == 412
            assert error(elsewhere.post("/v1/tasks", json=TASK, headers=KEY))[0] == 403
            nowhere = {**TASK, "queue": "nowhere"}
            assert error(elsewhere.post("/v1/tasks", json=nowhere, headers=KEY)) == (404, "NOT_FOUND", None)
            while (response := own_server.http.post("/v1/tasks", **bad)).status_code == 415:
                pass
            assert error(response)[:2] == (429, "RATE_LIMITED")
            details = response.json()["error"]["details"]
            assert (details["limit"], details["max"]) == ("token.request_rate", 0)
            assert int(response.headers["Retry-After"]) >= details["retry_after_ms"] / 1000 > 0


def test_remote_metrics_require_operator_token(tmp_path: Path) -> None:
    with running(tmp_path, metrics_token="m" * 20, trusted_proxies=("127.0.0.1",)) as own_server:
        away = {"X-Forwarded-For": "203.0.113.7"}
        with own_server.client(None) as http:
            assert http.get("/metrics").status_code == 200
            assert error(http.get("/metrics", headers=away))[:2] == (401, "UNAUTHENTICATED")
            wrong = {**away, "Authorization": f"Bearer {own_server.token}"}
            assert http.get("/metrics", headers=wrong).status_code == 401
            right = {**away, "Authorization": "Bearer " + "m" * 20}
            assert http.get("/metrics", headers=right).status_code == 200


@pytest.mark.parametrize("name", ["Forwarded", "X-Forwarded-For", "X-Real-IP", "Via"])
def test_proxied_metrics_request_is_not_local(server: Running, name: str) -> None:
    with server.client(None) as http:
        assert error(http.get("/metrics", headers={name: "203.0.113.7"}))[:2] == (401, "UNAUTHENTICATED")


def test_keepalive_exceeds_load_balancer_idle_timeout(server: Running) -> None:
    """It would send a request into a connection that is being closed; it gives one up itself after 60 s."""
    assert server.server.config.timeout_keep_alive > 60


def test_a_node_that_drains_is_not_ready_and_takes_nothing(alone: Running) -> None:
    """Submits and new workers get 503 and hear that nothing was applied, while /healthz still answers."""
    alone.drain(0.0)
    ready = alone.http.get("/readyz")
    assert (ready.status_code, ready.json()["data"]["checks"]["pool"]) == (503, False)
    assert alone.http.get("/healthz").status_code == 200
    refused = alone.http.post("/v1/tasks", json=TASK, headers=KEY)
    assert error(refused)[:2] == (503, "UNAVAILABLE")
    assert refused.json()["error"]["details"]["outcome"] == "not_applied"
    with pytest.raises(InvalidStatus) as caught:
        Socket(alone)
    assert caught.value.response.status_code == 503


def test_other_namespace_resources_return_404(server: Running) -> None:
    secret, _ = server.grant(namespace="another", application="app")
    created = server.submit("theirs")
    with server.client(secret) as http:
        for method, path in (
            ("GET", f"/v1/tasks/{created['task_id']}"),
            ("GET", f"/v1/tasks/{created['task_id']}/why"),
            ("POST", f"/v1/tasks/{created['task_id']}/cancel"),
            ("POST", f"/v1/tasks/{created['task_id']}/replay"),
            ("GET", f"/v1/queues/{created['queue_id']}"),
            ("DELETE", f"/v1/queues/{created['queue_id']}"),
            ("POST", f"/v1/queues/{created['queue_id']}/pause"),
            ("GET", f"/v1/queues/{created['queue_id']}/partitions"),
        ):
            assert error(http.request(method, path))[:2] == (404, "NOT_FOUND"), path
        body = {"queue_id": created["queue_id"], "handler": "h"}
        assert error(http.post("/v1/tasks", json=body, headers=KEY))[:2] == (404, "NOT_FOUND")
        assert http.get("/v1/tasks").json()["data"]["items"] == []
        assert http.get("/v1/tasks", params={"queue_id": created["queue_id"]}).json()["data"]["items"] == []


def test_write_is_retried_during_store_outage(tenant: Running) -> None:
    with Client(tenant.url, tenant.credentials()) as api, faulty(tenant) as store:
        store.fail("enqueue")
        healing = threading.Thread(target=lambda: (store.faults.wait(1), store.heal()))
        healing.start()
        task = api.submit_task("k", queue="initial", handler="h")
        healing.join()
        assert (task.state, task.duplicate) == ("QUEUED", False)


# ── executions that the worker never finishes ──


def test_an_attempt_beyond_its_timeout_ends_as_a_retry_would(tenant: Running) -> None:
    created = tenant.submit("k", timeout_ms=1, retry={"backoff": "fixed", "base_ms": 60_000, "jitter": False})
    with Socket(tenant) as worker:
        worker.hello()
        task = worker.take()
        while not (renewed := worker.ask("renew", items=[token(task)]))["cancel"]:
            assert renewed["lost"] == []  # its time is not over yet
        assert renewed["cancel"] == [{**token(task), "reason": "timeout"}]
        assert renewed["lost"] == [token(task)]
        assert worker.ask("finish", **token(task), outcome="success")["code"] in ("ALREADY_SETTLED", "LEASE_LOST")
    seen = tenant.task(created["task_id"])
    assert seen["state"] == "RETRYING"
    assert seen["attempts_history"][0]["error"]["type"] == "Timeout"


def test_a_task_beyond_its_deadline_is_expired(tenant: Running) -> None:
    with Socket(tenant) as worker:
        worker.hello()
        created = tenant.submit("k", deadline_ms=1000)
        task = worker.take()
        assert 0 <= task["deadline_in_ms"] <= 1000
        assert tenant.task(created["task_id"], 5000)["state"] == "EXPIRED"
        assert worker.ask("finish", **token(task), outcome="success")["code"] == "LEASE_LOST"


def test_progress_is_answered_like_a_renewal(tenant: Running, worker: Socket) -> None:
    tenant.submit("k")
    task = worker.take()
    for done in (1, 2):  # the second one within a second: merged, and answered all the same
        reply = worker.ask("progress", **token(task), done=done, total=2, note="half")
        assert (reply["type"], reply["lost"]) == ("renewed", [])
    (info,) = tenant.store.get([task["task_id"]])
    assert info is not None
    assert info.progress is not None
    assert (info.progress.done, info.progress.total, info.progress.note) == (1, 2, "half")
    assert worker.ask("finish", **token(task), outcome="success")["type"] == "finished"
    (info,) = tenant.store.get([task["task_id"]])
    assert info is not None
    assert info.progress is not None
    assert info.progress.done == 2


@pytest.mark.parametrize(
    ("kind", "fields", "field"),
    [
        ("claim", {"queues": [], "n": 1}, "queues"),
        ("claim", {"queues": ["initial"] * 65, "n": 1}, "queues"),
        ("claim", {"queues": ["initial"], "n": 0}, "n"),
        ("claim", {"queues": ["initial"], "n": 101}, "n"),
        ("claim", {"queues": ["initial"], "n": True}, "n"),
        ("claim", {"queues": ["initial"], "n": 1.0}, "n"),
        ("claim", {"queues": ["in\nitial"], "n": 1}, "queues[0]"),
        ("start", {"items": []}, "items"),
        ("start", {"task_id": "x", "epoch": 1}, "task_id"),
        ("start", {"task_id": "0" * 32}, "epoch"),
        ("finish", {"task_id": "0" * 32, "epoch": 1}, "outcome"),
        ("finish", {"task_id": "0" * 32, "epoch": 1, "outcome": "success", "delay_ms": 1}, "delay_ms"),
        ("finish", {"task_id": "0" * 32, "epoch": 1, "outcome": "retry", "reason": "x" * 257}, "reason"),
        ("release", {"items": [{"task_id": "0" * 32, "epoch": 0}]}, "items[0].epoch"),
        ("nonsense", {}, "type"),
    ],
)
def test_invalid_message_error_names_field(server: Running, kind: str, fields: dict[str, Any], field: str) -> None:
    with Socket(server) as worker:
        worker.hello()
        reply = worker.ask(kind, **fields)
        assert (reply["type"], reply["code"], reply["field"]) == ("error", "INVALID_ARGUMENT", field)
        assert worker.ask("renew", items=[])["type"] == "renewed"


def test_messages_are_as_strict_as_bodies(server: Running) -> None:
    with Socket(server) as worker:
        worker.hello()
        for text in (
            '{"type":"renew","ref":1,"ref":2,"items":[]}',
            '{"type":"renew","ref":1,"items":[],"x\\u0041":1}',
            '{"type":"renew","ref":NaN,"items":[]}',
            '{"type":"renew","ref":3,"items":' + "[" * 1000 + "]" * 1000 + "}",
            '{"type":"renew","ref":' + "9" * 5000 + ',"items":[]}',
            "[]",
            "",
        ):
            worker.link.send(text)
            assert worker.hear()["code"] == "INVALID_ARGUMENT"
        worker.ref = 10
        assert worker.ask("renew", items=[])["type"] == "renewed"
        worker.link.protocol.send_text(b"\xff")
        worker.link.socket.sendall(b"".join(worker.link.protocol.data_to_send()))
        assert worker.closed()[0] == 1007


def test_invalid_hello_can_be_retried(server: Running) -> None:
    """A faulty field leaves the connection open; an unknown version of the protocol closes it."""
    with Socket(server) as worker:
        assert worker.hello(capacity=0)["field"] == "capacity"
        assert worker.hello(*[f"h{i}" for i in range(257)])["field"] == "capabilities"
        assert worker.hello()["type"] == "welcome"
    with Socket(server) as worker:
        worker.say(type="hello", protocol=2, worker_id="w", capabilities=[{"handler": "h"}], capacity=1)
        assert worker.hear()["field"] == "protocol"
        assert worker.closed() == (1008, "UNSUPPORTED_PROTOCOL")


def test_pattern_errors_do_not_show_regex(tenant: Running) -> None:
    """Every pattern of a request or a worker's message has them, and no answer shows a regular expression."""
    kinds = [route.body for route in ROUTES if route.body is not None] + list(KINDS.values())
    schema_text = json.dumps(msgspec.json.schema_components(kinds))
    patterns = {json.loads(f'"{text}"') for text in re.findall(r'"pattern": "(.*?)"[,}]', schema_text)}
    assert patterns == set(FORMS)
    for name in ("a b", "", "a" * 129, "a\n"):
        refused = tenant.http.post("/v1/queues", json={"name": name}).json()["error"]
        assert (refused["field"], refused["message"]) == (
            "name", "not 1 to 128 characters of A-Z a-z 0-9 _ . : / { } -",
        )  # fmt: skip
