"""A node as a whole: a slow database, several nodes over one, TLS, limits of connections."""

import json
import ssl
import threading
import time
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from websockets.exceptions import InvalidStatus

from taskmq import App
from taskmq._server.claims import listener
from taskmq._server.permissions import Grant
from taskmq.client import Client, Worker
from tests.support.servers import openssl
from tests.support.waiting import until
from tests.unit.server.commands import environment, server
from tests.unit.server.databases import KINDS, database
from tests.unit.server.http_kit import directory_name
from tests.unit.server.kit import Running, Socket, running, token
from tests.unit.server.store_faults import locked


def test_a_locked_database_delays_no_heartbeat(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    node = tenant.application.node
    with Socket(tenant) as worker, Socket(tenant) as other:
        worker.hello()
        other.hello()
        tenant.submit("k")
        task = worker.take()
        with locked(tenant):
            other.say(type="claim", ref=1, queues=["initial"], n=1)
            until(lambda: node.claims.pool.in_flight == 1)
            assert worker.ask("renew", items=[])["type"] == "renewed"
            assert tenant.http.get("/healthz").status_code == 200
            assert node.claims.pool.in_flight == 1  # the claim still hangs
            monkeypatch.setattr(node, "settings", replace(node.settings, store_timeout=0.1))
            refused = worker.ask("finish", **token(task), outcome="success")
            assert refused["code"] in ("TIMEOUT", "UNAVAILABLE")
            monkeypatch.undo()
        finished = worker.ask("finish", **token(task), outcome="success")
        assert finished["state"] == "SUCCEEDED"


def test_two_nodes_share_one_database(tmp_path: Path) -> None:
    with running(tmp_path, node="n1") as first_node, running(tmp_path, node="n2", claim_cycle_ms=60_000) as two:
        with Socket(two, first_node.token) as worker:
            session = worker.hello()["session_id"]
            waiting = threading.Timer(0.3, first_node.submit, ["k"])
            waiting.start()
            (task,) = worker.claim()  # told by the database, not by this process's signal
            waiting.join()
            worker.ask("start", **token(task))
        with Socket(first_node) as worker:
            welcome = worker.hello(resume={"session_id": session, "deliveries": [token(task)]})
            assert [item["phase"] for item in welcome["resumed"]] == ["started"]
            assert worker.ask("finish", **token(task), outcome="success")["state"] == "SUCCEEDED"
        assert first_node.task(task["task_id"])["attempt"] == 1


@pytest.mark.parametrize("kind", KINDS)
def test_work_of_one_node_wakes_the_workers_of_another(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A claim that joined later for another queue is woken too. Polling is set to once a minute."""
    monkeypatch.setattr(listener, "WAIT_TIMEOUT", 60.0)
    node_settings: dict[str, Any] = {"database_url": database(kind, tmp_path), "claim_cycle_ms": 60_000}
    with (
        running(tmp_path, node="n1", **node_settings) as first_node,
        running(tmp_path, node="n2", **node_settings) as two,
    ):
        first_node.http.post("/v1/queues", json={"name": "later"})
        pool = two.application.node.claims.pool
        with Socket(two) as first, Socket(two) as second:
            for number, (worker, queue) in enumerate(((first, "initial"), (second, "later")), 1):
                worker.hello()
                worker.say(type="claim", ref=1, queues=[queue], n=1)
                until(lambda: len(pool.hopeful()) == number)  # noqa: B023 - called immediately
            for worker, queue in ((second, "later"), (first, "initial")):
                task = first_node.submit(queue, queue=queue)
                assert [dispatched["task_id"] for dispatched in worker.answer(1)["tasks"]] == [task["task_id"]]


def test_a_revoked_token_acts_within_five_seconds(tenant: Running) -> None:
    manager, _ = tenant.grant(Grant("tokens:manage"), environment=directory_name(tenant))
    with Socket(tenant) as worker, tenant.client(manager) as http:
        worker.hello()
        began = time.monotonic()
        for _ in range(2):  # an answer may be lost
            revoked = http.delete(f"/v1/tokens/{tenant.token[4:20]}").json()["data"]
            assert revoked == {"token_id": tenant.token[4:20], "revoked": True}
        assert worker.closed() == (1008, "UNAUTHENTICATED")
        assert time.monotonic() - began < 5.0
    assert tenant.http.get("/v1/tasks").status_code == 401


def test_node_limits_connections(tmp_path: Path) -> None:
    with (
        running(tmp_path, max_connections=2, max_anonymous=1) as own_server,
        Socket(own_server) as first,
        Socket(own_server, None),
    ):
        first.hello()
        with pytest.raises(InvalidStatus) as caught:
            Socket(own_server)
        assert caught.value.response.status_code == 429
        assert caught.value.response.headers["Retry-After"] == "1"
        details = json.loads(caught.value.response.body)["error"]["details"]
        assert details == {"limit": "node.connections", "max": 2, "current": 2, "retry_after_ms": 1000}


def test_node_limits_claims(tmp_path: Path) -> None:
    with (
        running(tmp_path, max_claims=1, claim_cycle_ms=60_000) as own_server,
        Socket(own_server) as first,
        Socket(own_server) as second,
    ):
        first.hello()
        second.hello()
        first.say(type="claim", ref=1, queues=["initial"], n=1)
        until(lambda: own_server.application.node.claims.pool.pending == 1)
        refused = second.ask("claim", queues=["initial"], n=1)
        assert (refused["code"], refused["retryable"]) == ("RATE_LIMITED", True)
        assert refused["details"] == {"limit": "node.claims", "max": 1, "retry_after_ms": 1000}
        assert second.ask("renew", items=[])["type"] == "renewed"


@pytest.mark.parametrize("every", [0, 1])
def test_claim_limit_can_include_successful_claims(tmp_path: Path, every: int) -> None:
    """Then the third claim of a cycle waits, although there is a task; ``welcome`` has said so."""
    with (
        running(tmp_path, empty_claims=2, limit_every_claim=every, claim_cycle_ms=60_000) as own_server,
        Socket(own_server) as worker,
    ):
        limits = worker.hello()["limits"]
        assert (limits["empty_claims_a_cycle"], limits["claims_a_cycle"]) == (2, 2 if every else None)
        for key in "abc":
            own_server.submit(key)
        assert [len(worker.claim()) for _ in range(2)] == [1, 1]
        if every:
            worker.say(type="claim", ref=3, queues=["initial"], n=1)
            until(lambda: own_server.application.node.claims.pool.pending == 1)
            with pytest.raises(TimeoutError):
                worker.hear(0.3)
        else:
            assert len(worker.claim()) == 1


def test_an_application_takes_no_more_than_its_share_of_connections(tmp_path: Path) -> None:
    """Its next worker is refused, whichever way the token comes, while another application's is welcome."""
    with running(tmp_path, connections_per_application=1) as own_server, Socket(own_server) as first:
        first.hello()
        with pytest.raises(InvalidStatus) as caught:
            Socket(own_server)
        assert (caught.value.response.status_code, caught.value.response.headers["Retry-After"]) == (429, "1")
        with Socket(own_server, token=None) as second:
            assert second.hello(token=own_server.token)["details"]["limit"] == "application.connections"
            assert second.closed() == (1013, "QUOTA_EXCEEDED")
        other = own_server.seen_by(*own_server.grant(application="other", namespace="other"))
        with Socket(other) as third:
            assert third.hello()["type"] == "welcome"
        other.http.close()


def test_one_application_leaves_room_for_the_others(tmp_path: Path) -> None:
    """It may have every place while it is alone, else it leaves an eighth; but who comes back to a task is let in."""
    with running(tmp_path, max_connections=16) as own_server, ExitStack() as stack:

        def join(server: Running, **fields: Any) -> tuple[Socket, dict[str, Any]]:
            worker = stack.enter_context(Socket(server))
            return worker, worker.hello(**fields)

        def leave(*workers: Socket) -> None:
            connection_count = len(own_server.application.hub.connections) - len(workers)
            for worker in workers:
                worker.link.close()
            until(lambda: len(own_server.application.hub.connections) == connection_count)

        first, *other_workers = [join(own_server)[0] for _ in range(16)]
        other = own_server.seen_by(*own_server.grant(application="other", namespace="other"))
        stack.callback(other.http.close)
        leave(first, *other_workers[:2])
        worker, welcome = join(own_server)
        with pytest.raises(InvalidStatus) as caught:
            join(own_server)
        details = json.loads(caught.value.response.body)["error"]["details"]
        assert details == {"limit": "application.connections", "max": 14, "current": 14, "retry_after_ms": 1000}
        for _ in range(2):
            join(other)
        own_server.submit("k")
        lease = token(worker.take())
        leave(worker)
        _, back = join(own_server, resume={"session_id": welcome["session_id"], "deliveries": [lease]})
        assert [item["phase"] for item in back["resumed"]] == ["started"]


def test_responses_are_not_delayed_by_nagle(tenant: Running) -> None:
    """The fastest of twenty takes less than 30 ms; Nagle's algorithm would cost each of them 40."""

    def seconds() -> float:
        began = time.monotonic()
        tenant.http.get("/healthz")
        return time.monotonic() - began

    assert min(seconds() for _ in range(20)) < 0.03


def test_silent_connection_is_closed(tmp_path: Path) -> None:
    """One without a hello and one without heartbeats are closed, each with its reason."""
    with running(tmp_path, hello_timeout=1.5, heartbeat_timeout=0.5) as own_server:
        with Socket(own_server) as worker:
            assert worker.closed() == (1008, "HELLO_TIMEOUT")
        with Socket(own_server) as worker:
            worker.hello()
            assert worker.closed() == (1008, "HEARTBEAT_TIMEOUT")


def test_doctor_sees_the_workers_of_a_server(tenant: Running) -> None:
    """In the server's database a queue with a connected worker lacks none, and else is advised to connect one."""
    tenant.submit("k", handler="other")
    with App(tenant.settings.database_url, namespace=tenant.environment) as app:
        (lonely,) = (finding for finding in app.doctor() if finding.check == "workers")
        assert "connect one to the server" in lonely.fix
        with Socket(tenant) as worker:
            worker.hello()
            worker.claim()
            until(lambda: app.store.workers())
            assert {"workers", "handlers"} & {finding.check for finding in app.doctor()} == {"handlers"}


def test_tls_from_end_to_end(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Client and worker reach a server that was started with a certificate, and verify it; else the log says why."""
    from tests.unit.server.commands import PLACE, run

    openssl(tmp_path, "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-keyout", "key.pem", "-out", "cert.pem",
            "-days", "1", "-subj", "/CN=127.0.0.1", "-addext", "subjectAltName=IP:127.0.0.1")  # fmt: skip
    assert environment(tmp_path)
    assert run(tmp_path, "migrate", "up")[0] == 0
    output = str(tmp_path / "c.json")
    assert run(tmp_path, "admin", "bootstrap", *PLACE, "--worker-access", "--output", output)[0] == 0
    cert = str(tmp_path / "cert.pem")
    with server(tmp_path, "--tls-cert", cert, "--tls-key", str(tmp_path / "key.pem")) as (_, url):
        assert url.startswith("https://")
        for key, verify in enumerate((cert, ssl.create_default_context(cafile=cert), False)):
            with Client(url, output, verify=verify) as api:
                task = api.submit_task(f"k{key}", queue="initial", handler="h", payload=1)
                with Worker(api, ["initial"], handlers={"h": lambda execution: execution.payload}):
                    assert api.get_task(task.task_id, wait=10).result == 1
        with Client(url, output) as api:
            worker = Worker(api, ["initial"], handlers={"h": lambda _: 1})
            worker.start()
            until(lambda: "CERTIFICATE_VERIFY_FAILED" in caplog.text)
            worker.stop()
