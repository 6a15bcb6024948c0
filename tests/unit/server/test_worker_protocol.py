"""The worker protocol over a real socket: sequencing, repeats, resuming and disconnects."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus
from websockets.sync.client import connect

from taskmq import App
from taskmq._server.permissions import Grant
from taskmq._server.workers import hub
from tests.support.waiting import until
from tests.unit.server.kit import Running, Socket, running, token


def test_large_integers_survive_task_lifecycle(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("k", payload={"n": 9007199254740993, "f": 1.0, "big": 10**40}, priority=9)
    (task,) = worker.claim()
    assert list(task)[:9] == [
        *("task_id", "epoch", "reserve_ms", "queue_id", "queue", "handler", "handler_version", "payload_version"),
        "payload",
    ]
    assert task["payload"] == {"n": 9007199254740993, "f": 1.0, "big": 10**40}
    assert (task["attempt"], task["priority"], task["reserve_ms"]) == (1, 9, 10_000)
    seen = tenant.task(created["task_id"])
    assert (seen["state"], seen["reserved_by"], seen["attempt"]) == ("QUEUED", "w-7", 0)
    started = worker.ask("start", **token(task))
    assert (started["type"], started["attempt"]) == ("started", 1)
    assert 25_000 < started["lease_ms"] <= 30_000
    assert tenant.task(created["task_id"])["state"] == "RUNNING"
    renewed = worker.ask("renew", items=[token(task)])
    assert (renewed["type"], renewed["lost"], renewed["cancel"]) == ("renewed", [], [])
    finished = worker.ask("finish", **token(task), outcome="success", result={"n": 9007199254740993})
    assert (finished["type"], finished["state"]) == ("finished", "SUCCEEDED")
    done = tenant.task(created["task_id"], 5000)
    assert (done["state"], done["result"], done["attempt"]) == ("SUCCEEDED", {"n": 9007199254740993}, 1)


def test_task_from_an_app_waits_for_a_worker_that_gets_all_its_arguments(tenant: Running, worker: Socket) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        handle = app.ref("h", queue="initial").enqueue(3, 5)
    assert worker.claim() == []
    (hold,) = tenant.http.get(f"/v1/tasks/{handle.id}/why").json()["data"]["holds"]
    assert hold["rule"] == "handler_unknown"
    assert "start taskmq worker" in hold["text"]


def test_imminent_timeout_does_not_shorten_other_leases(tenant: Running, worker: Socket) -> None:
    """Renewed together with one that its timeout ends soon, a task has its whole lease."""
    tenant.submit("k")
    tenant.submit("l", timeout_ms=20_000)
    tasks = worker.claim(2)
    leases = sorted(worker.ask("start", **token(task))["lease_ms"] for task in tasks)
    assert leases[0] < 25_000 < leases[1]
    assert worker.ask("renew", items=[token(task) for task in tasks])["lease_ms"] == 30_000


def test_repeated_start_and_finish_are_idempotent(tenant: Running, worker: Socket) -> None:
    tenant.submit("k")
    task = worker.take()
    second_start = worker.ask("start", **token(task))
    assert (second_start["type"], second_start["attempt"], second_start["repeated"]) == ("started", 1, True)
    assert worker.ask("start", task_id=task["task_id"], epoch=7)["code"] == "LEASE_LOST"
    end = {**token(task), "outcome": "retry", "delay_ms": 60_000, "error": {"type": "E", "message": "m"}}
    first = worker.ask("finish", **end)
    assert first["state"] == "RETRYING"
    repeated = worker.ask("finish", **end)
    assert (repeated["type"], repeated["state"], repeated["repeated"]) == ("finished", "RETRYING", True)
    other = worker.ask("finish", **token(task), outcome="success")
    assert (other["code"], other["details"]["outcome"]) == ("ALREADY_SETTLED", "retry")
    assert worker.ask("finish", task_id=task["task_id"], epoch=9, outcome="success")["code"] == "LEASE_LOST"


@pytest.mark.parametrize(
    ("outcome", "state"),
    [
        ({"outcome": "success"}, "SUCCEEDED"),
        ({"outcome": "retry"}, "RETRYING"),
        ({"outcome": "defer", "delay_ms": 5000}, "SCHEDULED"),
        ({"outcome": "dead", "reason": "no"}, "FAILED"),
    ],
)
def test_each_outcome_leads_to_its_state(server: Running, outcome: dict[str, Any], state: str) -> None:
    created = server.submit(f"outcome-{state}", handler=state)
    with Socket(server) as worker:
        worker.hello(state)
        task = worker.take()
        assert worker.ask("finish", **token(task), **outcome)["state"] == state
        repeated = worker.ask("finish", **token(task), **outcome)
        assert (repeated["state"], repeated["repeated"]) == (state, True)
    seen = server.task(created["task_id"])
    assert seen["attempt"] == (0 if state == "SCHEDULED" else 1)


def test_the_last_attempt_ends_a_task_that_retries(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("k", max_attempts=1)
    task = worker.take()
    error = {"type": "OSError", "message": "x" * 5000, "traceback": "t"}
    assert worker.ask("finish", **token(task), outcome="retry", error=error)["state"] == "FAILED"
    seen = tenant.task(created["task_id"])
    assert seen["error"]["type"] == "OSError"
    assert len(seen["error"]["message"].encode()) <= 2048
    assert seen["error"]["truncated"] is True
    assert seen["attempts_history"][0]["worker_id"] == "w-7"


def test_an_empty_claim_is_answered_within_about_a_second(tenant: Running, worker: Socket) -> None:
    began = time.monotonic()
    reply = worker.ask("claim", queues=["initial"], n=1)
    assert (reply["type"], reply["reason"]) == ("empty", "no_task")
    assert time.monotonic() - began > 0.5


def test_waiting_claim_receives_task_immediately(tmp_path: Path) -> None:
    with running(tmp_path, claim_cycle_ms=60_000) as server, Socket(server) as worker:
        worker.hello()
        pool = server.application.node.claims.pool
        for ref in (1, 2, 3):
            worker.say(type="claim", ref=ref, queues=["initial"], n=1)
            until(lambda: pool.pending == 1 and not pool.in_flight)
            server.submit(f"k{ref}")
            assert len(worker.answer(ref)["tasks"]) == 1


def test_claims_name_exact_capabilities_and_key_support(tenant: Running, worker: Socket) -> None:
    tenant.submit("other", handler="g")
    tenant.submit("version", handler_version="v2")
    tenant.submit("keyed", resource_key="r")
    tenant.submit("mine")
    tasks = worker.claim(5)
    assert [task["handler"] for task in tasks] == ["h"]
    assert "resource_key" not in tasks[0]
    with Socket(tenant) as other:
        other.say(
            type="hello", protocol=1, worker_id="w2", capacity=5, resource_keys=True,
            capabilities=[{"handler": "h", "handler_version": "v2"}, {"handler": "h"}],
        )  # fmt: skip
        other.hear()
        assert {(t["handler_version"], t.get("resource_key")) for t in other.claim(5)} == {("v2", None), ("v1", "r")}


def test_a_second_claim_and_one_beyond_capacity_are_refused(tenant: Running, worker: Socket) -> None:
    worker.say(type="claim", ref=1, queues=["initial"], n=1)
    worker.ref = 1
    assert worker.ask("claim", queues=["initial"], n=1)["code"] == "FAILED_PRECONDITION"
    assert worker.ask("claim", queues=["initial"], n=6)["code"] in ("INVALID_ARGUMENT", "FAILED_PRECONDITION")


def test_a_full_worker_gets_no_more(tenant: Running) -> None:
    tenant.submit("a")
    tenant.submit("b")
    with Socket(tenant) as worker:
        worker.hello(capacity=1)
        task = worker.take()
        assert worker.ask("claim", queues=["initial"], n=1)["reason"] == "no_capacity"
        worker.ask("finish", **token(task), outcome="success")
        assert len(worker.claim()) == 1


def test_released_tasks_are_back_immediately_without_an_attempt(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("k")
    (task,) = worker.claim()
    reply = worker.ask("release", items=[token(task), {"task_id": "0" * 32, "epoch": 1}])
    assert reply["items"] == [token(task)]
    assert reply["unknown"] == [{"task_id": "0" * 32, "epoch": 1}]
    (redelivered,) = worker.claim()
    assert (redelivered["task_id"], redelivered["epoch"], redelivered["attempt"]) == (created["task_id"], 2, 1)


def test_a_reservation_can_be_cancelled_and_its_start_is_lost(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("k")
    (task,) = worker.claim()
    reply = tenant.http.post(f"/v1/tasks/{created['task_id']}/cancel")
    assert reply.json()["data"]["state"] == "CANCELLED"
    assert worker.ask("start", **token(task))["code"] == "LEASE_LOST"


def test_a_running_task_is_asked_to_stop(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("k")
    task = worker.take()
    data = tenant.http.post(f"/v1/tasks/{created['task_id']}/cancel", json={"reason": "no"}).json()["data"]
    assert data["state"] == "RUNNING"
    assert data["cancel_requested_at"] >= data["started_at"]
    assert worker.hear() == {"type": "cancel", **token(task), "reason": "user"}
    assert worker.ask("renew", items=[token(task)])["cancel"] == [{**token(task), "reason": "user"}]
    assert worker.ask("finish", **token(task), outcome="retry")["state"] == "CANCELLED"


def test_drain_releases_unstarted_tasks_and_reports_drained(tenant: Running, worker: Socket) -> None:
    tenant.submit("a")
    tenant.submit("b")
    task = worker.take()
    worker.claim()
    assert worker.ask("drain")["type"] == "draining"
    ref = worker.ref
    assert worker.ask("claim", queues=["initial"], n=1)["reason"] == "draining"
    worker.ask("finish", **token(task), outcome="success")
    drained = next((m for m in worker.stray if m["type"] == "drained"), None) or worker.hear()
    assert drained == {"type": "drained", "ref": ref}
    with Socket(tenant) as other:
        other.hello()
        assert len(other.claim()) == 1


def test_an_ordered_run_starts_one_after_another(tenant: Running, worker: Socket) -> None:
    for i in range(3):
        tenant.submit(f"k{i}", partition="!p")
    tasks = worker.claim(3)
    assert [task["run"]["pos"] for task in tasks] == [0, 1, 2]
    assert worker.ask("start", **token(tasks[1]))["code"] == "FAILED_PRECONDITION"
    worker.ask("start", **token(tasks[0]))
    reply = worker.ask("finish", **token(tasks[0]), outcome="retry", delay_ms=0)
    assert reply["released"] == [token(tasks[1]), token(tasks[2])]


def test_batched_steps_get_individual_results(tenant: Running, worker: Socket) -> None:
    for i in range(3):
        tenant.submit(f"k{i}")
    tasks = worker.claim(3)
    missing = {"task_id": "0" * 32, "epoch": 1}
    items = worker.ask("start", items=[*map(token, tasks), missing])["items"]
    assert [item.get("attempt") for item in items] == [1, 1, 1, None]
    assert items[3]["error"]["code"] == "LEASE_LOST"
    ends = [{**token(task), "outcome": "success", "result": i} for i, task in enumerate(tasks)]
    assert [item["state"] for item in worker.ask("finish", items=ends)["items"]] == ["SUCCEEDED"] * 3


# ── resume ──


def test_resume_keeps_listed_tasks_and_releases_others(tenant: Running) -> None:
    for i in range(4):
        tenant.submit(f"k{i}")
    with Socket(tenant) as first:
        session = first.hello()["session_id"]
        tasks = first.claim(4)
        first.ask("start", **token(tasks[0]))
        first.ask("start", **token(tasks[1]))
        resumed_deliveries = [token(tasks[0]), token(tasks[2]), {"task_id": "0" * 32, "epoch": 1}]
        with Socket(tenant) as second:
            welcome = second.hello(resume={"session_id": session, "deliveries": resumed_deliveries})
            assert first.closed() == (4001, "SUPERSEDED")
            assert welcome["session_id"] == session
            assert [(r["task_id"], r["phase"]) for r in welcome["resumed"]] == [
                (tasks[0]["task_id"], "started"),
                (tasks[2]["task_id"], "reserved"),
            ]
            assert welcome["lost"] == [{"task_id": "0" * 32, "epoch": 1}]
            assert second.ask("finish", **token(tasks[0]), outcome="success")["state"] == "SUCCEEDED"
            assert second.ask("start", **token(tasks[2]))["type"] == "started"
            assert second.ask("finish", **token(tasks[1]), outcome="success")["code"] == "LEASE_LOST"
            back = tenant.task(tasks[3]["task_id"])
            assert (back["state"], back["attempt"]) == ("QUEUED", 0)
            expired = tenant.task(tasks[1]["task_id"])
            assert expired["attempts_history"][0]["outcome"] == "lease_expired"


def test_an_unknown_session_loses_everything(tenant: Running) -> None:
    item = {"task_id": "1" * 32, "epoch": 1}
    with Socket(tenant) as worker:
        welcome = worker.hello(resume={"session_id": "2" * 32, "deliveries": [item]})
        assert welcome["session_id"] != "2" * 32
        assert (welcome["resumed"], welcome["lost"]) == ([], [item])


def test_another_session_may_not_touch_a_delivery(tenant: Running, worker: Socket) -> None:
    tenant.submit("k")
    task = worker.take()
    with Socket(tenant) as other:
        other.hello()
        assert other.ask("finish", **token(task), outcome="success")["code"] == "LEASE_LOST"
        assert other.ask("renew", items=[token(task)])["lost"] == [token(task)]


# ── refusals ──


@pytest.mark.parametrize(
    ("text", "ref"),
    [
        ('{"type": "claim", "ref": 1, "queues": ["q"], "n": 1}', 1),
        ('{"type": "renew", "ref": 2, "items": []}', 2),
        ('{"x": 1}', None),
        ("hello", None),
    ],
)
def test_anything_before_hello_ends_the_connection(server: Running, text: str, ref: int | None) -> None:
    with Socket(server) as worker:
        worker.link.send(text)
        error = worker.hear()
        assert (error["code"], error["field"], error.get("ref")) == ("INVALID_ARGUMENT", "type", ref)
        assert worker.closed() == (1008, "HELLO_EXPECTED")


def test_non_increasing_ref_is_rejected(worker: Socket) -> None:
    for ref, kind in ((5, "renewed"), (5, "error"), (4, "error"), (6, "renewed")):
        worker.say(type="renew", ref=ref, items=[])
        reply = worker.hear()
        assert (reply["type"], reply["ref"]) == (kind, ref)


def test_a_second_hello_ends_the_connection(server: Running) -> None:
    with Socket(server) as worker:
        worker.hello()
        assert worker.hello()["type"] == "error"
        assert worker.closed()[0] == 1002


def test_binary_and_oversized_frames_end_the_connection(server: Running) -> None:
    with Socket(server) as worker:
        worker.hello()
        worker.link.send(b"{}")
        assert worker.closed()[0] == 1003
    with Socket(server) as worker:
        worker.hello()
        worker.link.send(json.dumps({"type": "renew", "ref": 1, "items": [], "pad": "x" * 1_048_576}))
        assert worker.closed()[0] == 1009


def test_the_tenth_unreadable_message_ends_the_connection(server: Running) -> None:
    with Socket(server) as worker:
        worker.hello()
        for i in range(9):
            assert worker.ask("nonsense")["code"] == "INVALID_ARGUMENT", i
        assert worker.ask("claim", queues=["initial"], n=1, extra=1)["field"] == "extra"
        assert worker.closed() == (1008, "TOO_MANY_ERRORS")


def test_upgrades_are_refused_with_an_envelope(server: Running) -> None:
    reader, _ = server.grant(Grant("tasks:read"))

    def refused(token: str | None, **headers: str) -> tuple[int, str]:
        with pytest.raises(InvalidStatus) as caught:
            Socket(server, token, **headers)
        response = caught.value.response
        assert len(response.headers.get_all("Content-Type")) == 1
        return response.status_code, json.loads(response.body)["error"]["code"]

    assert refused("tmq_" + "0" * 16 + "_" + "a" * 43) == (401, "UNAUTHENTICATED")
    assert refused(reader) == (403, "PERMISSION_DENIED")
    assert refused(server.token, Origin="https://evil.example") == (403, "PERMISSION_DENIED")
    socket_url, sent = (
        f"{server.url.replace('http', 'ws', 1)}/v1/workers/connect",
        {"Authorization": f"Bearer {server.token}"},
    )
    with pytest.raises(InvalidStatus) as caught, connect(socket_url, additional_headers=sent):
        pass
    content = json.loads(caught.value.response.body)["error"]
    assert (caught.value.response.status_code, content["field"]) == (400, "header.Sec-WebSocket-Protocol")


def test_a_token_may_come_with_hello(server: Running) -> None:
    with Socket(server, None) as worker:
        assert worker.hello(token=server.token)["type"] == "welcome"
    with Socket(server, None) as worker:
        assert worker.hello()["code"] == "UNAUTHENTICATED"
        assert worker.closed() == (1008, "UNAUTHENTICATED")
    reader, _ = server.grant(Grant("tasks:read"))
    with Socket(server, None) as worker:
        assert worker.hello(token=reader)["code"] == "PERMISSION_DENIED"
        assert worker.closed() == (1008, "PERMISSION_DENIED")


def test_drained_worker_is_disconnected(worker: Socket, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(hub, "DRAINED_TIMEOUT", 0.1)
    assert worker.ask("drain")["type"] == "draining"
    assert worker.closed() == (1000, "DRAINED")


def test_unknown_queues_and_foreign_ones_are_refused(server: Running) -> None:
    queue = server.http.post("/v1/queues", json={"name": "ws-other"}).json()["data"]["queue_id"]
    limited, _ = server.grant(Grant("workers:connect"), Grant("workers:consume", [queue]))
    with Socket(server, limited) as worker:
        worker.hello()
        assert worker.ask("claim", queues=["nowhere"], n=1)["code"] == "NOT_FOUND"
        assert worker.ask("claim", queues=["initial"], n=1)["code"] == "PERMISSION_DENIED"
        assert worker.ask("claim", queues=[queue], n=1)["type"] == "empty"


def test_shutdown_notifies_workers_and_closes_with_1012(alone: Running) -> None:
    own_server, worker = alone, Socket(alone)
    worker.hello()
    own_server.submit("a")
    own_server.submit("b")
    started = worker.take()
    (reserved,) = worker.claim()
    own_server.drain(0.3)
    assert worker.closed() == (1012, "SHUTDOWN")
    assert {"type": "drain", "reason": "shutdown", "grace_ms": 300} in worker.stray
    store = own_server.store
    handed_back, started_task = store.get([reserved["task_id"], started["task_id"]])
    assert handed_back is not None
    assert (handed_back.state, handed_back.attempt) == ("QUEUED", 0)
    assert started_task is not None
    assert started_task.state == "RUNNING"
