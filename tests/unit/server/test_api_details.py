"""Details of the API contract: error locations, list bounds, history contents and patch merging."""

import json
from collections import Counter
from typing import Any

import pytest

from tests.unit.server.http_kit import JSON, error
from tests.unit.server.kit import Running, Socket, token


def batch(tenant: Running, *items: dict[str, Any]) -> list[dict[str, Any]]:
    body = {"items": [{"queue": "initial", "handler": "h", **item} for item in items]}
    answers: list[dict[str, Any]] = tenant.http.post("/v1/tasks:batch", json=body).json()["data"]["items"]
    return answers


def test_batch_error_names_item_and_field(tenant: Running) -> None:
    answers = batch(
        tenant,
        {"idempotency_key": "a"},
        {"idempotency_key": "b", "priority": 10},
        {"idempotency_key": "c", "delay_ms": 1, "available_at": "2030-01-01T00:00:00Z"},
        {"idempotency_key": "d", "payload": "x" * 300_000},
        {"idempotency_key": "e", "expires_at": "2000-01-01T00:00:00Z"},
    )
    fields = [response.get("error", {}).get("field") for response in answers]
    assert fields == [None, "items[1].priority", "items[2].delay_ms", "items[3].payload", "items[4].expires_at"]


@pytest.mark.parametrize("name", ["partition", "resource_key"])
def test_control_characters_in_key_filter_are_rejected(tenant: Running, name: str) -> None:
    for bad in ("\0", "a\x7f", "\x85"):
        assert error(tenant.http.get("/v1/tasks", params={name: bad})) == (400, "INVALID_ARGUMENT", f"query.{name}")
    assert tenant.http.get("/v1/tasks", params={name: "ż"}).status_code == 200


@pytest.mark.parametrize(("limit", "status"), [("9" * 30, 200), ("0007", 200), ("0", 400), ("-1", 400), ("1.0", 400)])
def test_limit_is_capped_at_1000(tenant: Running, limit: str, status: int) -> None:
    assert tenant.http.get("/v1/tasks", params={"limit": limit}).status_code == status


def test_the_longest_negative_integer_comes_back(tenant: Running, worker: Socket) -> None:
    digits = "-" + "9" * 4300
    body = f'{{"queue":"initial","handler":"h","payload":{digits}}}'
    response = tenant.http.post("/v1/tasks", content=body, headers={**JSON, "Idempotency-Key": "k"})
    assert f'"payload":{digits}' in response.text
    task = worker.take()
    worker.ref += 1
    worker.link.send(
        json.dumps({"type": "finish", "ref": worker.ref, **token(task), "outcome": "success"})[:-1]
        + f',"result":[{digits}]}}'
    )
    assert worker.answer(worker.ref)["state"] == "SUCCEEDED"
    seen = tenant.http.get(f"/v1/tasks/{task['task_id']}").text
    assert f'"payload":{digits}' in seen
    assert f'"result":[{digits}]' in seen


def test_false_result_differs_from_no_result(tenant: Running, worker: Socket) -> None:
    tenant.submit("k")
    end = {**token(worker.take()), "outcome": "success"}
    assert worker.ask("finish", **end, result=False, reason="done")["state"] == "SUCCEEDED"
    assert worker.ask("finish", **end)["code"] == "ALREADY_SETTLED"
    assert worker.ask("finish", **end, result=False)["repeated"] is True


def test_rejected_finish_does_not_affect_rest_of_batch(tenant: Running, worker: Socket) -> None:
    for key in ("a", "b", "c"):
        tenant.submit(key)
    tasks = worker.claim(3)
    worker.ask("start", items=[token(task) for task in tasks])
    ends = [
        {**token(tasks[0]), "outcome": "success", "result": "x" * 300_000},
        {**token(tasks[1]), "outcome": "success", "delay_ms": 1},
        {**token(tasks[2]), "outcome": "success"},
    ]
    large, wrong, good = worker.ask("finish", items=ends)["items"]
    assert (large["task_id"], large["error"]["code"]) == (tasks[0]["task_id"], "PAYLOAD_TOO_LARGE")
    assert large["error"]["field"] == "items[0].result"
    assert wrong["error"]["field"] == "items[1].delay_ms"
    assert good["state"] == "SUCCEEDED"
    alone = worker.ask("finish", **ends[0])
    assert (alone["task_id"], alone["epoch"], alone["code"]) == (*token(tasks[0]).values(), "PAYLOAD_TOO_LARGE")


def test_the_head_of_an_ordered_partition_is_eligible(tenant: Running, worker: Socket) -> None:
    ordinary, urgent = tenant.submit("a", partition="!p"), tenant.submit("b", partition="!p", priority=9)

    def rules(task: dict[str, Any]) -> list[str]:
        return [hold["rule"] for hold in tenant.http.get(f"/v1/tasks/{task['task_id']}/why").json()["data"]["holds"]]

    assert (rules(urgent), rules(ordinary)) == ([], ["behind"])
    head = worker.take()
    assert head["task_id"] == urgent["task_id"]
    worker.ask("finish", **token(head), outcome="retry", delay_ms=60_000)
    assert (rules(urgent), rules(ordinary)) == (["not_due", "partition_blocked"], ["partition_blocked", "behind"])


def test_last_32_settles_are_idempotent(tenant: Running, worker: Socket) -> None:
    tenant.submit("k", max_attempts=100)
    ends = []
    for _ in range(40):
        ends.append({**token(worker.take()), "outcome": "retry", "delay_ms": 0})
        worker.ask("finish", **ends[-1])
    assert Counter(worker.ask("finish", **end).get("repeated") for end in ends[-32:]) == {True: 32}
    assert len(tenant.task(ends[0]["task_id"])["attempts_history"]) == 32


def test_lists_omit_tracebacks_and_flag_only_real_truncation(tenant: Running, worker: Socket) -> None:
    tenant.submit("k")
    failure = {"type": "a: b", "message": "c: and so on…", "traceback": "tb"}
    claimed = worker.take()
    worker.ask("finish", **token(claimed), outcome="dead", error=failure)
    (listed,) = tenant.http.get("/v1/tasks").json()["data"]["items"]
    assert listed["error"] == {"type": "a: b", "message": "c: and so on…"}
    assert tenant.task(claimed["task_id"])["error"] == failure


def test_resource_key_without_limit_does_not_block(tenant: Running) -> None:
    tenant.submit("a", resource_key="r")
    tenant.submit("b", resource_key="r")
    with Socket(tenant) as worker:
        worker.hello(resource_keys=True)
        assert len(worker.claim(2)) == 2


def test_a_key_s_rate_holds_tasks_back_and_says_until_when(tenant: Running) -> None:
    """Of two tasks of one key and rate one is claimed; why names the rate and the moment; it needs a key."""
    rate = {"count": 1, "period_ms": 3_600_000}
    tenant.submit("a", resource_key="r", resource_rate=rate)
    waiting_task = tenant.submit("b", resource_key="r", resource_rate=rate)
    with Socket(tenant) as worker:
        worker.hello(resource_keys=True)
        assert len(worker.claim(2)) == 1
    assert tenant.task(waiting_task["task_id"])["resource_rate"] == rate
    holds = tenant.http.get(f"/v1/tasks/{waiting_task['task_id']}/why").json()["data"]["holds"]
    assert [hold["rule"] for hold in holds if "until" in hold] == ["resource_rate"]
    assert len(tenant.http.get("/v1/tasks?resource_key=r").json()["data"]["items"]) == 2
    body = {"queue": "initial", "handler": "h", "resource_rate": rate}
    refused = tenant.http.post("/v1/tasks", json=body, headers={"Idempotency-Key": "k"})
    assert error(refused) == (400, "INVALID_ARGUMENT", "resource_rate")


def test_a_merge_patch_reaches_into_the_start_rate(tenant: Running) -> None:
    rate = {"count": 3, "period_ms": 2000}
    created = tenant.http.post("/v1/queues", json={"name": "q", "start_rate": rate}).json()["data"]

    def patch(value: Any) -> Any:
        response = tenant.http.patch(f"/v1/queues/{created['queue_id']}", json={"start_rate": value})
        return error(response) if response.status_code != 200 else response.json()["data"]["start_rate"]

    assert patch({"burst": 9}) == {**rate, "burst": 9}
    assert patch({"burst": None, "count": 4}) == {"count": 4, "period_ms": 2000, "burst": 4}
    assert patch({"count": None}) == (400, "INVALID_ARGUMENT", "start_rate.count")
    assert patch(None) is None
    assert patch({"burst": 9}) == (400, "INVALID_ARGUMENT", "start_rate.count")


def test_a_cancelled_task_says_why_until_it_is_replayed(tenant: Running, worker: Socket) -> None:
    tasks = [tenant.submit("waits"), tenant.submit("runs")]
    worker.take()
    for task in tasks:
        tenant.http.post(f"/v1/tasks/{task['task_id']}/cancel", json={"reason": "no need"})
    (cancel,) = [worker.hear()]
    worker.ask("finish", task_id=cancel["task_id"], epoch=cancel["epoch"], outcome="retry")
    for task in tasks:
        seen = tenant.task(task["task_id"])
        assert (seen["state"], seen["reason"]) == ("CANCELLED", "no need")
        assert seen["cancel_requested_at"] <= seen["finished_at"]
        replayed = tenant.http.post(f"/v1/tasks/{task['task_id']}/replay").json()["data"]
        tenant.http.post(f"/v1/tasks/{task['task_id']}/cancel")
        assert (replayed["state"], "reason" in tenant.task(task["task_id"])) == ("QUEUED", False)


# ── states that the store calls otherwise ──


def test_a_deferred_task_is_scheduled_wherever_it_is_shown(tenant: Running, worker: Socket) -> None:
    tenant.submit("a")
    tenant.submit("b")
    for outcome in ("defer", "retry"):
        worker.ask("finish", **token(worker.take()), outcome=outcome, delay_ms=60_000)
    attempts = {}
    for state in ("SCHEDULED", "RETRYING"):
        (task,) = tenant.http.get("/v1/tasks", params={"state": state}).json()["data"]["items"]
        assert tenant.task(task["task_id"])["state"] == task["state"] == state
        attempts[state] = task["attempt"]
    assert attempts == {"SCHEDULED": 0, "RETRYING": 1}
    queue = tenant.submit("c")["queue_id"]
    purged = tenant.http.post(f"/v1/queues/{queue}/purge", json={"states": ["SCHEDULED"]})
    assert purged.json()["data"] == {"cancelled": 1}


def test_purge_treats_reserved_tasks_as_queued(tenant: Running, worker: Socket) -> None:
    created = tenant.submit("a")
    started = worker.take()
    tenant.submit("b")
    (reserved,) = worker.claim()
    purged = tenant.http.post(f"/v1/queues/{created['queue_id']}/purge", json={"states": ["QUEUED"]})
    assert purged.json()["data"] == {"cancelled": 1}
    assert tenant.task(started["task_id"])["state"] == "RUNNING"
    assert worker.ask("start", **token(reserved))["code"] == "LEASE_LOST"


# ── deleted queues ──


def test_submit_to_deleted_queue_fails_despite_cache(tenant: Running) -> None:
    node = tenant.application.node
    old = tenant.http.post("/v1/queues", json={"name": "q"}).json()["data"]
    submission = {"queue": "q", "handler": "h"}
    by_id = {"queue_id": old["queue_id"], "handler": "h"}
    ended = tenant.http.post("/v1/tasks", json=submission, headers={"Idempotency-Key": "0"}).json()["data"]
    tenant.http.post(f"/v1/tasks/{ended['task_id']}/cancel")
    cached_queue = node.remembered(tenant.environment, old["queue_id"])
    assert cached_queue is not None
    assert tenant.http.delete(f"/v1/queues/{old['queue_id']}").status_code == 200

    def submit(body: Any) -> Any:
        node.remember(cached_queue)  # as another node still does
        return tenant.http.post("/v1/tasks", json=body, headers={"Idempotency-Key": "k"})

    assert error(submit(submission))[:2] == (404, "NOT_FOUND")
    node.remember(cached_queue)
    good, missing = batch(tenant, {"idempotency_key": "a"}, {"idempotency_key": "b", "queue": "q"})
    assert (good["status"], missing["status"]) == (201, 404)
    new = tenant.http.post("/v1/queues", json={"name": "q"}).json()["data"]
    assert error(submit(by_id))[:2] == (404, "NOT_FOUND")
    assert submit(submission).json()["data"]["queue_id"] == new["queue_id"]
    node.forget(cached_queue)
    assert error(tenant.http.post(f"/v1/tasks/{ended['task_id']}/replay"))[:2] == (409, "FAILED_PRECONDITION")


def test_concurrent_submit_aborts_queue_deletion(tenant: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    created = tenant.http.post("/v1/queues", json={"name": "q"}).json()["data"]
    cached_queue = tenant.application.node.remembered(tenant.environment, created["queue_id"])
    assert cached_queue is not None
    close = type(tenant.store).close_queue

    def close_queue_late(store: Any, queue: str) -> None:
        tenant.application.node.remember(cached_queue)
        tenant.submit("k", queue="q")
        close(store, queue)

    monkeypatch.setattr(type(tenant.store), "close_queue", close_queue_late)
    assert error(tenant.http.delete(f"/v1/queues/{created['queue_id']}"))[:2] == (409, "FAILED_PRECONDITION")
    assert tenant.submit("again", queue="q")["queue_id"] == created["queue_id"]


def test_openapi_avoids_shapes_that_client_generators_mishandle(tenant: Running) -> None:
    document = tenant.http.get("/openapi.json").json()
    schemas = document["components"]["schemas"].values()
    fields = [field for schema in schemas for field in schema.get("properties", {}).values()]
    assert [field for field in fields if "default" in field] == []
    assert any("The default is `0`." in field.get("description", "") for field in fields)
    assert [schema for schema in schemas if "oneOf" in schema] == []
    variants = [variant for field in fields for variant in field.get("anyOf", [field])]
    assert [variant for variant in variants if variant.get("type") == "array" and "items" not in variant] == []
    assert {variant.get("type") for variant in variants if repr(variant.get("enum")) == "[True]"} == {"boolean"}
    responses = [r for path in document["paths"].values() for op in path.values() for r in op["responses"].values()]
    errors = [response["content"]["application/json"]["schema"] for response in responses if "x-codes" in response]
    assert {tuple(schema.items()) for schema in errors} == {(("$ref", "#/components/schemas/ErrorEnvelope"),)}


def test_openapi_requires_either_queue_or_queue_id(tenant: Running) -> None:
    schemas = tenant.http.get("/openapi.json").json()["components"]["schemas"]
    bound = {name for name, schema in schemas.items() if "exactly one of `queue`" in schema.get("description", "")}
    assert bound >= {"BatchItem", "ReplayMany"}
    assert all(schemas[name]["additionalProperties"] is False for name in bound)
