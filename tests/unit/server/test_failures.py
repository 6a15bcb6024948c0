"""Loss points that a proxy cannot simulate: dead sockets, killed nodes and a lost response to COMMIT."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from taskmq._protocol.codes import CODES
from taskmq._server.errors import as_api_error
from taskmq.errors import ConfigError
from tests.support.waiting import until
from tests.unit.server.commands import environment, server
from tests.unit.server.kit import Running, Socket, running, token
from tests.unit.server.store_faults import end_lease, faulty, locked

TASK = {"queue": "initial", "handler": "h"}


def test_tasks_claimed_for_closed_socket_are_released(tenant: Running) -> None:
    tenant.submit("k", max_attempts=1)
    with Socket(tenant) as worker:
        worker.hello()
        with locked(tenant):
            worker.say(type="claim", ref=1, queues=["initial"], n=1)
            until(lambda: tenant.application.node.claims.pool.in_flight == 1)
            worker.link.close_socket()
            until(lambda: not tenant.application.hub.connections)
    with Socket(tenant) as other:
        other.hello()
        (task,) = other.claim()
        assert (task["epoch"], task["attempt"]) == (2, 1)


@pytest.mark.parametrize(
    ("step", "expected_reply"),
    [("start", {"type": "started", "attempt": 1}), ("finish", {"type": "finished", "state": "SUCCEEDED"})],
)
def test_start_or_finish_with_unknown_commit_can_be_retried(
    tenant: Running, step: str, expected_reply: dict[str, Any]
) -> None:
    created = tenant.submit("k")
    with Socket(tenant) as worker, faulty(tenant) as store:
        worker.hello()
        (task,) = worker.claim()
        fields = token(task)
        if step == "finish":
            worker.ask("start", **fields)
            fields["outcome"] = "success"
        store.lose_answers("exchange")
        lost = worker.ask(step, **fields)
        assert (lost["code"], lost["retryable"], lost["details"]["outcome"]) == ("UNAVAILABLE", True, "unknown")
        store.heal()
        repeated = worker.ask(step, **fields)
        assert expected_reply.items() <= repeated.items()
        assert repeated["repeated"] is True
    assert tenant.task(created["task_id"])["attempt"] == 1


def test_submit_with_unknown_commit_can_be_retried(tenant: Running) -> None:
    with faulty(tenant) as store:
        store.lose_answers("enqueue")
        lost = tenant.http.post("/v1/tasks", json=TASK, headers={"Idempotency-Key": "k"})
        assert lost.status_code == 503
        assert lost.json()["error"]["details"]["outcome"] == "unknown"
        assert int(lost.headers["Retry-After"]) >= 1
        store.heal()
        repeated = tenant.http.post("/v1/tasks", json=TASK, headers={"Idempotency-Key": "k"})
        assert (repeated.status_code, repeated.headers["Idempotency-Replayed"]) == (200, "true")
        store.fail("enqueue")
        refused = tenant.http.post("/v1/tasks:batch", json={"items": [{**TASK, "idempotency_key": "l"}]})
        assert (refused.status_code, refused.json()["error"]["details"]["outcome"]) == (503, "not_applied")


def test_internal_error_and_timeout_have_distinct_codes(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    tenant.submit("k")
    with Socket(tenant) as worker, faulty(tenant) as store:
        worker.hello()
        (task,) = worker.claim()

        def error_codes() -> list[tuple[str, bool]]:
            response = tenant.http.post("/v1/tasks", json=TASK, headers={"Idempotency-Key": "l"})
            errors = response.json()["error"], worker.ask("start", **token(task))
            assert response.status_code == CODES[errors[0]["code"]].status
            return [(error["code"], error["retryable"]) for error in errors]

        store.fail("enqueue", "exchange", error=ZeroDivisionError)
        assert error_codes() == [("INTERNAL", False)] * 2
        store.heal()
        node = tenant.application.node
        monkeypatch.setattr(node, "settings", replace(node.settings, store_timeout=0.1))
        store.hang("enqueue", "exchange")
        assert error_codes() == [("TIMEOUT", True)] * 2
        store.heal()


def test_database_error_on_hello_closes_with_retryable_code(alone: Running) -> None:
    node = alone.application.node
    node.settings = replace(node.settings, store_timeout=0.1)
    with locked(alone), Socket(alone) as worker:
        assert worker.hello()["code"] == "TIMEOUT"
        assert worker.closed() == (1011, "INTERNAL")


def test_a_killed_node_loses_nothing(tmp_path: Path) -> None:
    """The started task continues on another node. Reserved tasks return on resume or expiry and use no attempt."""
    database_url = environment(tmp_path)["TASKMQ_DATABASE_URL"]
    with running(tmp_path, database_url=database_url, node="n2") as own_server:
        for key in ("started", "unheard", "orphan"):
            own_server.submit(key, max_attempts=1)
        with (
            server(tmp_path, killed=True) as (process, url),
            Socket(own_server, url=url) as worker,
            Socket(own_server, url=url) as orphaning_worker,
        ):
            session = worker.hello()["session_id"]
            orphaning_worker.hello()
            task = worker.take()
            (unheard,) = worker.claim()
            (orphan,) = orphaning_worker.claim()
            process.kill()
            process.wait(10)
        with Socket(own_server) as worker:
            welcome = worker.hello(resume={"session_id": session, "deliveries": [token(task)]})
            assert [item["phase"] for item in welcome["resumed"]] == ["started"]
            assert worker.ask("finish", **token(task), outcome="success")["state"] == "SUCCEEDED"
            end_lease(own_server, orphan["task_id"])
            back = {t["task_id"]: (t["epoch"], t["attempt"]) for t in worker.claim(5)}
        assert back == {unheard["task_id"]: (2, 1), orphan["task_id"]: (2, 1)}
        assert own_server.task(task["task_id"])["attempt"] == 1


def test_database_auth_failure_is_reported_as_unavailable() -> None:
    """While its password is being changed, clients are told to try again, and nothing of the database."""
    api_error = as_api_error(ConfigError("postgresql://db: the server refuses this user"))
    assert (api_error.code, api_error.retryable, api_error.details["outcome"]) == ("UNAVAILABLE", True, "not_applied")
    assert "db" not in str(api_error)
