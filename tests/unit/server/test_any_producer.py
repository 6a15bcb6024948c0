"""Tasks of an App reach the workers of the protocol, and tasks of the HTTP API reach any Python handler."""

from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from taskmq import App, Dead, Debounce, Limit, Partition, Retry, TaskFailed
from taskmq._server.permissions import Grant
from taskmq.client import Client
from tests.support.waiting import until
from tests.unit.server.kit import Running, Socket, token


@pytest.fixture
def app(tenant: Running) -> Iterator[App]:
    with App(tenant.url, credentials=tenant.credentials()) as served_app:
        yield served_app


def poll(tenant: Running, worker_id: str, **capability: Any) -> list[dict[str, Any]]:
    body = {"worker_id": worker_id, "capabilities": [{"handler": "h", **capability}], "queues": ["initial"]}
    response = tenant.http.post("/v1/worker/claim", json={**body, "n": 10, "wait_ms": 0})
    assert response.status_code == 200, response.text
    tasks: list[dict[str, Any]] = response.json()["data"]["tasks"]
    return tasks


def holds(tenant: Running, task_id: str) -> list[str]:
    return [hold["rule"] for hold in tenant.http.get(f"/v1/tasks/{task_id}/why").json()["data"]["holds"]]


def test_payload_worker_gets_a_task_with_one_argument_and_its_limits(app: App, worker: Socket) -> None:
    handle = app.ref("h", queue="initial", timeout=7, deadline="1h").enqueue({"name": "Bob"})
    task = worker.take()
    assert (task["payload"], task["handler_version"], task["timeout_ms"]) == ({"name": "Bob"}, "v1", 7000)
    assert "deadline" in task
    assert "args" not in task
    worker.ask("finish", **token(task), outcome="success", result=5)
    assert handle.result(5) == 5


@pytest.mark.parametrize("sender", ["app", "http"])
def test_payload_worker_never_gets_a_part_of_the_arguments(
    tenant: Running, app: App, worker: Socket, sender: str
) -> None:
    if sender == "app":
        task_id = app.ref("h", queue="initial").enqueue(7, cents=512).id
    else:
        task_id = tenant.submit("refund", args=[7], kwargs={"cents": 512})["task_id"]
    plain_id = app.ref("h", queue="initial").enqueue(8).id
    assert [task["task_id"] for task in worker.claim(5)] == [plain_id]
    assert holds(tenant, task_id) == ["handler_unknown"]
    until(lambda: "cannot hold its arguments" in app.why(task_id))
    assert any(f"task {task_id} of queue initial waits" in finding.text for finding in app.doctor())
    task_object = tenant.task(task_id)
    assert (task_object["args"], task_object["kwargs"], task_object["handler_version"], task_object["attempt"]) == (
        [7],
        {"cents": 512},
        "v1",
        0,
    )
    (task,) = poll(tenant, "other", arguments=True)
    assert (task["task_id"], task["args"], task["kwargs"], task["payload"]) == (task_id, [7], {"cents": 512}, None)


def test_why_and_doctor_name_the_missing_resource_keys(tenant: Running, app: App) -> None:
    task_id = app.ref("h", queue="initial", limit=Limit("erp", 1)).enqueue(7).id
    assert poll(tenant, "without") == []
    assert holds(tenant, task_id) == ["handler_unknown"]
    until(lambda: '"resource_keys": true' in app.why(task_id))
    assert any('"resource_keys": true' in finding.text for finding in app.doctor())


def test_step_by_name_gets_the_limit_that_its_handler_computes(tenant: Running, app: App) -> None:
    app.task(name="h", queue="initial", limit=lambda user: Limit(f"user:{user}", 1))(lambda user: user)
    step = {"name": "only", "task": {"queue": "initial", "handler": "h", "payload": 7}}
    body = {"steps": [step], "value": "only"}
    root_id = tenant.http.post("/v1/workflows", json=body, headers={"Idempotency-Key": "k"}).json()["data"]["task_id"]
    with app.worker():
        assert app.handle(root_id).result(30) == 7
    assert [task.limit for task in app.tasks(handler="h")] == [Limit("user:7", 1)]


def test_task_that_a_worker_cannot_take_keeps_its_position_in_its_order(tenant: Running, app: App) -> None:
    ref = app.ref("h", queue="initial", ordered_by="account")
    app.enqueue_many([ref.message(1), ref.using(attachment="text").message(2), ref.message(3)])
    with Socket(tenant) as worker:
        worker.hello()
        (first,) = worker.claim(5)
        worker.ask("start", **token(first))
        worker.ask("finish", **token(first), outcome="success")
    tasks = poll(tenant, "other", arguments=True)
    assert [(task["args"], task.get("attachment")) for task in tasks] == [([2], "text"), ([3], None)]


def test_requests_call_handlers_with_any_signature(tenant: Running, app: App) -> None:
    app.task(name="none", queue="initial")(lambda: "called")
    app.task(name="one", queue="initial")(lambda payload: [payload])
    app.task(name="many", queue="initial")(lambda order, *, cents: order + cents)
    calls = [
        {"handler": "none"},
        {"handler": "one"},
        {"handler": "many", "args": [7], "kwargs": {"cents": 5}},
        {"handler": "none", "payload": 1},
    ]
    handles = [app.handle(tenant.submit(f"call-{index}", **call)["task_id"]) for index, call in enumerate(calls)]
    steps = [
        {"name": "first", "task": {"queue": "initial", **calls[2]}},
        {"name": "last", "task": {"queue": "initial", **calls[2], "kwargs": {"cents": {"$result": "first"}}}},
    ]
    response = tenant.http.post(
        "/v1/workflows", json={"steps": steps, "value": "last"}, headers={"Idempotency-Key": "w"}
    )
    with app.worker():
        assert [handle.result(20) for handle in handles[:3]] == ["called", [None], 12]
        with pytest.raises(TaskFailed, match="too many positional arguments"):
            handles[3].result(20)
        assert tenant.task(response.json()["data"]["task_id"], 20_000)["result"] == 19


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"payload": 1, "args": [1]}, "payload"),
        ({"args": [1, 2], "handler_version": "v" * 64}, "handler_version"),
        ({"partition": "!a", "ordered_by": "b"}, "ordered_by"),
        ({"ordered_by": "a\0"}, "ordered_by"),
        ({"partition_max_running": 2}, "partition_max_running"),
        ({"partition": "!a", "partition_rate": {"count": 1, "period_ms": 1000}}, "partition_rate"),
    ],
)
def test_contradictory_fields_are_rejected(tenant: Running, fields: dict[str, Any], field: str) -> None:
    body = {"queue": "initial", "handler": "h", **fields}
    response = tenant.http.post("/v1/tasks", json=body, headers={"Idempotency-Key": "k"})
    assert (response.status_code, response.json()["error"]["field"]) == (400, field)


def test_schedule_returns_its_arguments_customer_and_attempts(tenant: Running) -> None:
    task = {"queue": "initial", "handler": "h", "args": [1], "kwargs": {"a": 2}, "max_attempts": 3}
    task |= {"partition": "acme", "partition_weight": 2, "partition_max_running": 4, "ordered_by": "report"}
    task |= {"partition_rate": {"count": 5, "period_ms": 60_000, "window": True}}
    definition = {"task": task, "trigger": {"type": "interval", "every_ms": 3_600_000}}
    response = tenant.http.post("/v1/schedules", json={"name": "report", "definition": definition})
    assert response.json()["data"]["definition"]["task"] == task


def test_repeated_submit_matches_after_the_task_has_followed_its_handler(tenant: Running, app: App) -> None:
    @app.task(name="h", queue="initial", retry=Retry(max_attempts=5, base=0))
    def fail() -> None:
        raise ValueError

    own_id, chosen_id = tenant.submit("own")["task_id"], tenant.submit("chosen", max_attempts=3)["task_id"]
    with app.worker():
        tasks = [tenant.task(task_id, 20_000) for task_id in (own_id, chosen_id)]
    assert [(task["attempt"], task["max_attempts"]) for task in tasks] == [(5, 5), (3, 3)]
    assert tenant.submit("own", max_attempts=9)["task_id"] == own_id


def test_bulk_replay_keeps_the_sequence_of_an_order_across_requests(tenant: Running, app: App) -> None:
    booked: list[int] = []
    is_down = True
    app.queue("initial").configure(on_dead="continue")

    @app.task(queue="initial", ordered_by="account")
    def book(entry: int) -> None:
        if is_down:
            raise Dead("the ledger is down")
        booked.append(entry)

    handles = app.enqueue_many(book.using(external_id=f"entry-{entry}").message(entry) for entry in range(8))
    with app.worker():
        tenant.task(handles[-1].id, 20_000)
    is_down = False
    body = {"queue": "initial", "state": "FAILED", "limit": 3}
    assert [tenant.http.post("/v1/tasks:replay", json=body).json()["data"]["replayed"] for _ in range(3)] == [3, 3, 2]
    with app.worker():
        until(lambda: len(booked) == 8)
    assert booked == list(range(8))


def test_token_cannot_change_a_customer_in_a_queue_that_it_does_not_cover(server: Running) -> None:
    tenant = server.tenant("customers")
    app = App(tenant.url, credentials=tenant.credentials())
    app.ref("h", queue="other", partition=Partition("acme", max_running=1)).enqueue()
    queue_id = tenant.submit("first")["queue_id"]
    narrow_token, _ = tenant.grant(Grant("tasks:submit", [queue_id]), environment="customers")
    task = {"handler": "h", "partition": "acme", "partition_max_running": 9, "ordered_by": "order"}
    with app, closing(tenant.http), tenant.client(narrow_token) as http:
        statuses = [
            http.post("/v1/tasks", json={**task, "queue": queue}, headers={"Idempotency-Key": "k"}).status_code
            for queue in ("other", "initial")
        ]
        assert statuses == [403, 201]
        assert [info.max_running for info in app.store.partitions("other", ["acme"])] == [1]


@pytest.mark.parametrize("sender", ["app", "http"])
def test_rate_of_a_customer_covers_its_orders(tenant: Running, app: App, sender: str) -> None:
    for order in "abc":
        if sender == "app":
            app.ref("h", queue="initial", partition=Partition("acme", rate="2/h"), ordered_by=order).enqueue()
        else:
            rate = {"count": 2, "period_ms": 3_600_000, "window": True}
            tenant.submit(order, partition="acme", partition_rate=rate, ordered_by=order)
    assert [task["partition"] for task in poll(tenant, "worker")] == ["!a", "!b"]
    (waiting,) = app.tasks(partition="!c")
    assert holds(tenant, waiting.id) == ["partition_blocked"]


def test_customers_of_the_tutorials_queue_take_turns(tenant: Running, app: App) -> None:
    app.queue("initial").configure(share="starts")
    for number, customer in enumerate(["acme"] * 3 + ["bolt"]):
        tenant.submit(str(number), payload=customer, partition=customer, ordered_by=f"order-{number}")
    assert [task["payload"] for task in poll(tenant, "worker")] == ["acme", "bolt", "acme", "acme"]


@pytest.mark.parametrize("option", ["partition", "ordered_by", "debounce"])
def test_http_task_needs_a_value_or_null_for_its_handlers_option(tenant: Running, app: App, option: str) -> None:
    options: dict[str, Any] = {option: Debounce("7", wait="1s") if option == "debounce" else "acme"}
    app.task(name="h", queue="initial", **options)(lambda payload: None)
    tenant.submit("omitted", payload="omitted")
    with Client(tenant.url, credentials=tenant.credentials()) as client:
        call: dict[str, Any] = {"queue": "initial", "handler": "h", "payload": "null"}
        client.submit_task("null", **call, **{option: None})
        assert client.submit_task("null", **call).duplicate
    with app.worker() as worker:
        assert worker.drain(60)
    assert {task.args[0]: task.reason for task in app.tasks()} == {"omitted": "missing_options", "null": None}
    assert f"{option}: pass a value or null" in "".join(task.error or "" for task in app.tasks())


def test_http_schedule_shows_its_null(tenant: Running) -> None:
    task = {"queue": "initial", "handler": "h", "partition": None}
    definition = {"task": task, "trigger": {"type": "interval", "every_ms": 3_600_000}}
    response = tenant.http.post("/v1/schedules", json={"name": "load", "definition": definition})
    assert '"partition":null' in tenant.http.get(response.headers["location"]).text


def test_worker_logs_an_expiry_that_an_http_task_lacks(
    tenant: Running, app: App, caplog: pytest.LogCaptureFixture
) -> None:
    app.task(name="h", queue="initial", expires="1h", key="own")(lambda payload: None)
    tenant.submit("first")
    with app.worker():
        until(lambda: "runs without the expires that its handler h declares" in caplog.text)
