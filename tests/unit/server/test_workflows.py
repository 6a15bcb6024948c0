"""Workflows over HTTP, run by workers that are unaware of them, and invalid workflows."""

import json
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest

from taskmq import App
from taskmq._model.envelope import decode
from taskmq._model.ids import new_workflow
from taskmq._model.message import Delivery
from taskmq._server.permissions import Grant
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.sql.operations import workflows as sql_workflows
from taskmq._worker.execution.workflows import enqueue
from taskmq.client import Client, Execution, Worker
from taskmq.outcome import Ack, Outcome
from tests.release.docs.code_blocks import blocks
from tests.unit.server.http_kit import data, error
from tests.unit.server.kit import Running

Steps = list[dict[str, Any]]


def step(name: str, handler: str = "echo", payload: Any = None, *, after: Any = None, **task: Any) -> dict[str, Any]:
    step_fields = {"name": name, "task": {"queue": "initial", "handler": handler, "payload": payload, **task}}
    return step_fields if after is None else {**step_fields, "after": after}


def start(tenant: Running, steps: Steps, value: str, key: str = "k") -> httpx2.Response:
    return tenant.http.post("/v1/workflows", json={"steps": steps, "value": value}, headers={"Idempotency-Key": key})


def steps_of(tenant: Running, run: dict[str, Any], **query: Any) -> Steps:
    items: Steps = data(tenant.http.get(f"/v1/workflows/{run['task_id']}/steps", params=query))["items"]
    return items


def ended(tenant: Running, run: dict[str, Any]) -> dict[str, Any]:
    root: dict[str, Any] = data(tenant.http.get(f"/v1/tasks/{run['task_id']}", params={"wait_ms": 20_000}))
    return root


@contextmanager
def worker(tenant: Running, broken: list[str] | None = None) -> Iterator[list[Any]]:
    """A worker that runs ``echo``, which returns its payload, and ``break``, which fails while it is in the list."""
    payloads: list[Any] = []

    def echo(execution: Execution) -> Any:
        payloads.append(execution.task.payload)
        return execution.task.payload

    def fail(execution: Execution) -> Any:
        if broken:
            raise ValueError("CardDeclined")
        return "receipt"

    with Client(tenant.url, tenant.credentials()) as api:
        started_worker = Worker(api, ["initial"], handlers={"echo": echo, "break": fail})
        started_worker.start()
        yield payloads
        started_worker.stop()


def test_results_enter_the_payloads_of_later_steps(tenant: Running) -> None:
    """A diamond runs in its order, and its root answers with the value; no worker sees the root or a gap."""
    order = {"$result": "order"}
    steps = [
        step("order", payload={"n": 9007199254740993}),
        step("left", payload=[order, 1]),
        step("right", payload={"order": order, "gift": True}, priority=5),
        step("ship", payload={"parts": [{"$result": "left"}, {"$result": "right"}]}),
    ]
    response = start(tenant, steps, "ship")
    run = data(response, 201)
    assert (run["handler"], run["state"], "available_at" in run) == ("taskmq.workflow", "WAITING", False)
    assert response.headers["location"] == f"/v1/tasks/{run['task_id']}"
    assert [(item["number"], item["step"], item["state"]) for item in steps_of(tenant, run)] == [
        (1, "order", "QUEUED"),
        (2, "left", "WAITING"),
        (3, "right", "WAITING"),
        (4, "ship", "WAITING"),
    ]
    (hold,) = data(tenant.http.get(f"/v1/tasks/{steps_of(tenant, run)[3]['task_id']}/why"))["holds"]
    assert (hold["rule"], hold["text"]) == (
        "steps",
        "it waits for 2 steps, among them step 2, echo, which is waiting for steps",
    )
    with worker(tenant) as payloads:
        root = ended(tenant, run)
    combined = {"parts": [[{"n": 9007199254740993}, 1], {"order": {"n": 9007199254740993}, "gift": True}]}
    assert (root["state"], root["result"]) == ("SUCCEEDED", combined)
    assert payloads[-1] == combined
    assert len(payloads) == 4


def test_idempotency_key_deduplicates_workflows(tenant: Running) -> None:
    steps = [step("a"), step("b", payload=[{"$result": "a"}])]
    run = data(start(tenant, steps, "b"), 201)
    repeated = start(tenant, steps, "b")
    assert (data(repeated)["task_id"], repeated.headers["idempotency-replayed"]) == (run["task_id"], "true")
    traced = [step("a", traceparent=f"00-{'1' * 32}-{'2' * 16}-01", timeout_ms=5000), steps[1]]
    assert data(start(tenant, traced, "b"))["task_id"] == run["task_id"]
    other = start(tenant, steps[:1], "a")
    assert error(other)[:2] == (409, "IDEMPOTENCY_CONFLICT")
    assert other.json()["error"]["details"]["differs"] == ["steps"]
    assert len(data(tenant.http.get("/v1/tasks"))["items"]) == 3


def test_failure_runs_error_branch_and_replay_resumes(tenant: Running) -> None:
    steps = [
        step("pay", "break", max_attempts=1),
        step("refund", payload="refund", after={"failed": ["pay"]}),
        step("report", payload="report", after={"ended": ["pay", "refund"]}),
        step("ship", payload=[{"$result": "pay"}]),
    ]
    run = data(start(tenant, steps, "ship"), 201)
    broken = ["yes"]
    with worker(tenant, broken) as payloads:
        root = ended(tenant, run)
        assert (root["state"], root["reason"], root["error"]["type"]) == ("FAILED", "steps", "break ended FAILED")
        assert payloads == ["refund", "report"]
        broken.clear()
        assert data(tenant.http.post(f"/v1/tasks/{run['task_id']}/replay"))["replay_count"] == 1
        assert ended(tenant, run)["result"] == ["receipt"]
    assert {item["step"]: item["state"] for item in steps_of(tenant, run)} == dict.fromkeys(
        ["pay", "refund", "report", "ship"], "SUCCEEDED"
    )


def test_failed_branch_fails_the_workflow(tenant: Running) -> None:
    steps = [step("ship"), step("pay", "break", max_attempts=1), step("book", payload=[{"$result": "pay"}])]
    run = data(start(tenant, steps, "ship"), 201)
    with worker(tenant, ["yes"]):
        assert ended(tenant, run)["error"]["type"] == "break ended FAILED"


def test_final_step_runs_behind_a_blocked_step_with_partial_results(tenant: Running) -> None:
    steps = [
        step("pay", "break", max_attempts=1),
        step("pack", payload="parcel"),
        step("ship", payload=[{"$result": "pay"}, {"$result": "pack"}]),
        step("report", payload=[{"$optional_result": name} for name in ("pack", "ship")], after={"ended": ["ship"]}),
    ]
    run = data(start(tenant, steps, "report"), 201)
    with worker(tenant, ["yes"]):
        assert ended(tenant, run)["result"] == ["parcel", None]


@pytest.mark.parametrize("of_partition", [False, True])
def test_purge_cancels_the_steps_that_it_would_start(tenant: Running, of_partition: bool) -> None:
    run = data(start(tenant, [step("pay", partition="!x"), step("refund", after={"failed": ["pay"]})], "pay"), 201)
    path, body = "purge", {"states": ["QUEUED"]}
    if of_partition:
        path, body = "partitions", {"partition": "!x", "action": "purge"}  # type: ignore[dict-item]
    assert data(tenant.http.post(f"/v1/queues/{run['queue_id']}/{path}", json=body))["cancelled"] >= 1
    assert [item["state"] for item in steps_of(tenant, run)] == ["CANCELLED"] * 2


def test_a_cancel_ends_all_steps(tenant: Running) -> None:
    run = data(start(tenant, [step("a"), step("b", payload=[{"$result": "a"}])], "b"), 201)
    assert data(tenant.http.post(f"/v1/tasks/{run['task_id']}/cancel"))["state"] == "CANCELLED"
    assert [item["state"] for item in steps_of(tenant, run)] == ["CANCELLED"] * 2


def test_steps_are_paginated(tenant: Running) -> None:
    run = data(start(tenant, [step(f"s{n}") for n in range(5)], "s0"), 201)
    names, query = [], {"limit": 2}
    while True:
        page = data(tenant.http.get(f"/v1/workflows/{run['task_id']}/steps", params=query))
        names += [item["step"] for item in page["items"]]
        if "next_cursor" not in page:
            break
        query = {"limit": 2, "cursor": page["next_cursor"]}
    assert names == [f"s{n}" for n in range(5)]
    assert steps_of(tenant, steps_of(tenant, run)[0]) == steps_of(tenant, run)
    plain = tenant.submit("plain")
    assert error(tenant.http.get(f"/v1/workflows/{plain['task_id']}/steps"))[0] == 404


def test_a_task_whose_handler_has_returned_steps_is_not_sent_again(tenant: Running) -> None:
    created = tenant.submit("k", handler="break")
    with App("memory://") as app:
        size = app.ref("size", queue=created["queue_id"])

        def settle(outcome: Callable[[Delivery], Outcome]) -> None:
            request = Claim(queues=[created["queue_id"]], limit=1, worker="library")
            (delivery,) = tenant.store.claim(request).deliveries
            assert tenant.store.settle(Settle(items=[Settlement(delivery, outcome(delivery))])) == [True]

        settle(
            lambda delivery: enqueue(tenant.store, delivery, decode(delivery.body), [size.step("abc")], new_workflow())
        )
    assert tenant.task(created["task_id"])["state"] == "WAITING"
    settle(lambda _: Ack(b"3"))
    with worker(tenant, ["it fails"]):
        root = ended(tenant, created)
    assert (root["state"], root["result"]) == ("SUCCEEDED", [3])


REFUSED: dict[str, tuple[Steps, str, str, str]] = {
    "a later step": (
        [step("a"), step("b", payload={"order": {"$result": "x"}})],
        "b",
        "steps[1].task.payload.order",
        "no earlier step is named 'x'",
    ),
    "itself": (
        [step("a", payload=[{"$result": "a"}])],
        "a",
        "steps[0].task.payload[0]",
        "no earlier step is named 'a'",
    ),
    "a number": ([step("a", payload={"$result": 1})], "a", "steps[0].task.payload", "no earlier step is named 1"),
    "a name twice": ([step("a"), step("a")], "a", "steps[1].name", "two steps are named 'a'"),
    "no value": ([step("a")], "b", "value", "no step is named 'b'"),
    "after nobody": (
        [step("a", after={"ended": ["b"]})],
        "a",
        "steps[0].after.ended[0]",
        "no earlier step is named 'b'",
    ),
    "a result of a failure": (
        [step("a"), step("b", payload={"$result": "a"}, after={"failed": ["a"]})],
        "b",
        "steps[1].after",
        "echo takes the result of echo and runs only if that fails",
    ),
    "no queue": ([{"name": "a", "task": {"handler": "h"}}], "a", "steps[0].task.queue_id", "give exactly one"),
    "a moment": ([step("a", available_at="2030-01-01T00:00:00Z")], "a", "steps[0].task.available_at", "unknown field"),
    "no steps": ([], "a", "steps", "Expected `array` of length >= 1"),
}


@pytest.mark.parametrize("name", REFUSED)
def test_invalid_workflow_is_rejected(tenant: Running, name: str) -> None:
    steps, value, field, expected_error = REFUSED[name]
    response = start(tenant, steps, value)
    assert error(response) == (400, "INVALID_ARGUMENT", field)
    assert expected_error in response.json()["error"]["message"]
    assert data(tenant.http.get("/v1/tasks"))["items"] == []


def test_every_queue_of_a_workflow_must_be_open_to_the_token(tenant: Running) -> None:
    other = data(tenant.http.post("/v1/queues", json={"name": "other"}), 201)["queue_id"]
    token, environment = tenant.grant(Grant("tasks:submit", [other]), environment=own_name(tenant))
    limited = tenant.seen_by(token, environment)
    steps = [step("a", queue="other"), step("b", payload=[{"$result": "a"}])]
    assert error(start(limited, steps, "b"))[:2] == (403, "PERMISSION_DENIED")
    assert data(start(limited, steps[:1], "a"), 201)["state"] == "WAITING"
    limited.http.close()


def own_name(tenant: Running) -> str:
    from sqlalchemy import select

    from taskmq._server.database.tables import environments

    name_query = select(environments.c.name).where(environments.c.environment_id == tenant.environment)
    with tenant.database.read() as connection:
        return str(connection.execute(name_query).scalar_one())


def test_documented_workflow_pays_for_its_sale(tenant: Running, tmp_path: Path) -> None:
    (body,), credentials = blocks("protocol", "json")[-1:], tmp_path / "shop.json"
    credentials.touch(0o600)
    credentials.write_text(json.dumps({"format": 1, "token": tenant.token}))
    run = start(tenant, **json.loads(body.replace('"shop"', '"initial"'))).json()["data"]
    handlers = dict.fromkeys(("fetch", "charge", "refund"), lambda execution: execution.task.payload)
    with App(tenant.url, credentials=str(credentials)) as app, Client(tenant.url, tenant.credentials()) as api:
        started_worker = Worker(api, ["initial"], handlers=handlers)
        started_worker.start()
        try:
            assert app.handle(run["task_id"]).result(timeout=20) == {"sale": 7}
        finally:
            started_worker.stop()


def test_steps_of_a_cancelled_workflow_are_not_replayed(tenant: Running) -> None:
    run = data(start(tenant, [step("pay", "break", max_attempts=1), step("ship", "unknown")], "ship"), 201)
    with worker(tenant, ["yes"]):
        assert ended(tenant, steps_of(tenant, run)[0])["state"] == "FAILED"
    assert data(tenant.http.post(f"/v1/tasks/{run['task_id']}/cancel"))["state"] == "CANCELLED"

    for item in steps_of(tenant, run):
        assert error(tenant.http.post(f"/v1/tasks/{item['task_id']}/replay"))[:2] == (409, "FAILED_PRECONDITION")

    assert [item["state"] for item in steps_of(tenant, run)] == ["FAILED", "CANCELLED"]


def test_task_follows_the_runnable_steps_of_its_order(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """The queue ages, so the steps need a priority to sort first. The customer keeps a claim from taking a run."""
    monkeypatch.setattr(sql_workflows, "MAX_OPENED_STEPS", 2)
    order: dict[str, Any] = {"ordered_by": "x", "partition": "acme"}
    after = {"ended": ["first"]}
    steps = [
        step("first", payload=1, priority=9, **order),
        *(step(f"other{number}", "unserved", after=after, partition="other") for number in range(30)),
        step("last", payload=2, after=after, priority=9, **order),
    ]
    data(start(tenant, steps, "last"), 201)
    newer_task = tenant.submit("newer", handler="echo", payload=3, **order)
    with worker(tenant) as payloads:
        ended(tenant, newer_task)
    assert payloads == [1, 2, 3]
