"""Application quotas over HTTP: who may set them, what they reject or delay, and how that is reported."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import httpx2
import pytest
from websockets.exceptions import InvalidStatus

from taskmq._model.ids import new_id
from taskmq._operate.why.explain import why
from taskmq._server.permissions import BOOTSTRAP, WORKER, Grant
from taskmq.client import Client, Quotas, RevisionConflict, Usage, Worker
from tests.support.waiting import until
from tests.unit.server.http_kit import TASK, error, post
from tests.unit.server.kit import Running, Socket, running, token

HOURLY = {"count": 2, "period_ms": 3_600_000}
SCOPES = [Grant(scope) for scope in (*BOOTSTRAP, *WORKER, "limits:manage")]


@pytest.fixture
def team(server: Running) -> Iterator[Running]:
    """An application for one test, seen with a token that may do everything."""
    name = new_id()
    tenant = server.seen_by(*server.grant(*SCOPES, application=name, namespace=name))
    yield tenant
    tenant.http.close()


def bound(team: Running, **quotas: Any) -> httpx2.Response:
    return team.http.put("/v1/limits/application", json=quotas)


def test_quotas_are_set_and_shown_with_what_is_used(team: Running) -> None:
    before = team.http.get("/v1/limits")
    assert (before.headers["etag"], set(before.json()["data"]["application"].values())) == ('"0"', {None, 0})
    created = bound(team, max_queued=5, submit_rate=HOURLY).json()["data"]
    assert created["application"]["submit_rate"] == {**HOURLY, "burst": 2}
    assert bound(team, max_queued=5, submit_rate={**HOURLY, "burst": 2}).headers["etag"] == '"1"'
    team.submit("k")
    assert team.http.get("/v1/limits").json()["data"]["usage"] == {
        "queued": 1, "running": 0, "connections": 0, "submits": 1, "starts": None,
    }  # fmt: skip
    stale = team.http.put("/v1/limits/application", json={}, headers={"If-Match": '"0"'})
    assert error(stale)[:2] == (412, "PRECONDITION_FAILED")
    assert bound(team, max_running=1).json()["data"]["application"] == {
        "max_queued": None, "max_running": 1, "connections": None, "submit_rate": None, "start_rate": None,
        "revision": 2,
    }  # fmt: skip


@pytest.mark.parametrize(
    ("body", "field"),
    [
        ({"max_queued": 0}, "max_queued"),
        ({"max_running": -1}, "max_running"),
        ({"connections": "5"}, "connections"),
        ({"max_running": 1.0}, "max_running"),
        ({"submit_rate": "5/s"}, "submit_rate"),
        ({"start_rate": {"count": 5}}, "start_rate.period_ms"),
        ({"start_rate": {"count": 0, "period_ms": 1000}}, "start_rate.count"),
        ({"max_sleeping": 5}, "max_sleeping"),
    ],
)
def test_a_bad_quota_is_refused_by_its_name(team: Running, body: dict[str, Any], field: str) -> None:
    assert error(team.http.put("/v1/limits/application", json=body)) == (400, "INVALID_ARGUMENT", field)
    assert team.http.get("/v1/limits").json()["data"]["application"]["revision"] == 0


def test_the_client_sets_and_shows_quotas(team: Running) -> None:
    with Client(team.url, team.credentials()) as api:
        assert api.set_application_limits(max_queued=5, submit_rate=HOURLY).application.revision == 1
        team.submit("k")
        assert api.limits().usage == Usage(queued=1, running=0, connections=0, submits=1)
        assert api.set_application_limits(if_match=1, max_running=3).application == Quotas(max_running=3, revision=2)
        with pytest.raises(RevisionConflict):
            api.set_application_limits(if_match=1)
    limits = team.http.get("/v1/limits").json()["data"]
    assert (set(limits["application"]), set(limits["usage"])) == (
        set(Quotas.__struct_fields__), set(Usage.__struct_fields__),
    )  # fmt: skip


def test_setting_quotas_requires_limits_manage_scope(team: Running) -> None:
    name = team.http.get("/v1/tokens/self").json()["data"]["application"]
    secret, _ = team.grant(Grant("tasks:read"), application=name, namespace=name)
    with team.client(secret) as http:
        assert http.get("/v1/limits").status_code == 200
        assert error(http.put("/v1/limits/application", json={}))[:2] == (403, "PERMISSION_DENIED")


def test_submit_over_max_queued_stores_nothing(team: Running) -> None:
    bound(team, max_queued=2)
    first = team.submit("first")

    def batch(*keys: str) -> httpx2.Response:
        return team.http.post("/v1/tasks:batch", json={"items": [{**TASK, "idempotency_key": key} for key in keys]})

    refused = batch("first", "second", "third")
    assert (error(refused), refused.headers["retry-after"]) == ((429, "QUOTA_EXCEEDED", None), "1")
    assert (
        refused.json()["error"]["details"].items()
        >= {"limit": "application.max_queued", "max": 2, "current": 1}.items()
    )
    assert [item["status"] for item in batch("first", "second").json()["data"]["items"]] == [200, 201]
    assert error(post(team, TASK, key="third"))[:2] == (429, "QUOTA_EXCEEDED")
    assert team.submit("first")["task_id"] == first["task_id"]
    never = batch("a", "b", "c")
    assert (error(never)[:2], never.json()["error"]["retryable"]) == ((413, "PAYLOAD_TOO_LARGE"), False)


def test_all_environments_share_a_rate_of_submits(team: Running) -> None:
    bound(team, submit_rate={"count": 3, "period_ms": 3_600_000})
    name = team.http.get("/v1/tokens/self").json()["data"]["application"]
    other = team.seen_by(*team.grant(*SCOPES, application=name, namespace=name, environment="other"))
    team.submit("one")
    other.submit("two")
    steps = [{"name": step, "task": TASK} for step in ("a", "b")]
    workflow = {"json": {"steps": steps, "value": "b"}, "headers": {"Idempotency-Key": "w"}}
    refused = other.http.post("/v1/workflows", **workflow)
    assert error(refused)[:2] == (429, "RATE_LIMITED")
    details = refused.json()["error"]["details"]
    assert (details["limit"], details["max"]) == ("application.submit_rate", 3)
    assert 1_200_000 < details["retry_after_ms"] <= 1000 * int(refused.headers["retry-after"]) <= 2_400_000
    assert len(other.http.get("/v1/tasks").json()["data"]["items"]) == 1
    other.submit("three")
    other.http.close()


def test_claims_are_held_back_and_why_names_the_quota(team: Running) -> None:
    bound(team, max_running=1, start_rate=HOURLY)
    name = team.http.get("/v1/tokens/self").json()["data"]["application"]
    other = team.seen_by(*team.grant(*SCOPES, application=name, namespace=name, environment="other"))
    team.submit("one")
    waiting = [other.submit(key)["task_id"] for key in ("two", "three")]

    def first_hold(task_id: str) -> tuple[str, str]:
        (info,) = other.store.get([task_id])
        assert info is not None
        (hold,) = other.http.get(f"/v1/tasks/{task_id}/why").json()["data"]["holds"]
        return hold["rule"], why(other.store, info)

    with Socket(team) as worker, Socket(other) as idle:
        worker.hello()
        idle.hello()
        task = worker.take()
        assert idle.claim(5) == []
        rule, explanation = first_hold(waiting[0])
        assert (rule, "max_running=1" in explanation) == ("application_max_running", True)
        idle.say(type="claim", ref=90, queues=["initial"], n=5)
        worker.ask("finish", **token(task), outcome="success")
        (second,) = idle.answer(90)["tasks"]
        idle.ref = 90
        idle.ask("start", **token(second))
        idle.ask("finish", **token(second), outcome="success")
        assert idle.claim(5) == []
        rule, explanation = first_hold(waiting[1])
        assert (rule, "2 in 3600 s" in explanation) == ("application_start_rate", True)
    other.http.close()


def test_sequential_tasks_do_not_use_empty_claim_budget(tmp_path: Path) -> None:
    with running(tmp_path, empty_claims=8, claim_cycle_ms=60_000) as alone:
        pool = alone.application.node.claims.pool
        owner = alone.seen_by(*alone.grant(*SCOPES))
        bound(owner, max_running=1)
        for number in range(33):
            owner.submit(str(number))
        with Socket(owner) as busy, Socket(owner) as idle:
            busy.hello()
            idle.hello()
            task = busy.take()
            for _ in range(32):
                idle.ref += 1
                idle.say(type="claim", ref=idle.ref, queues=["initial"], n=4)
                until(lambda: pool.pending == 1 and not pool.in_flight)
                busy.ask("finish", **token(task), outcome="success")
                (task,) = idle.answer(idle.ref)["tasks"]
                idle.ask("start", **token(task))
                busy, idle = idle, busy
        owner.http.close()


def test_connections_are_bounded_over_all_servers(team: Running, server: Running, tmp_path: Path) -> None:
    bound(team, connections=1)
    database_url = server.application.node.settings.database_url
    with running(tmp_path, database_url=database_url, node="n2") as two, Socket(server):
        other_node = two.seen_by(team.token, team.environment)
        with Socket(team):
            for node in (team, other_node):
                with pytest.raises(InvalidStatus) as refused:
                    Socket(node)
                assert (refused.value.response.status_code, refused.value.response.headers["retry-after"]) == (429, "1")
                assert b"application.connections" in (refused.value.response.body or b"")
            with Socket(other_node, token=None) as extra_worker:
                assert extra_worker.hello(token=team.token)["details"]["limit"] == "application.connections"
            assert other_node.http.get("/v1/limits").json()["data"]["usage"]["connections"] == 1
        until(lambda: other_node.http.get("/v1/limits").json()["data"]["usage"]["connections"] == 0)
        with Socket(other_node) as next_one:
            assert next_one.hello()["type"] == "welcome"
        other_node.http.close()


def test_a_worker_says_why_it_waits_for_a_connection(team: Running, caplog: pytest.LogCaptureFixture) -> None:
    bound(team, connections=1)
    task = team.submit("k")
    with Client(team.url, team.credentials()) as api:
        worker = Worker(api, ["initial"], handlers={"h": lambda _: 1})
        with Socket(team):
            worker.start()
            until(lambda: "the application has reached its connection limit" in caplog.text)
        assert team.task(task["task_id"], wait_ms=20_000)["state"] == "SUCCEEDED"
        worker.stop()
