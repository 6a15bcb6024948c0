"""Schedules over HTTP: creation, versions, control, and the schedule fields of their tasks."""

from datetime import UTC, datetime, timedelta
from typing import Any

import httpx2
import pytest

from taskmq._server.permissions import Grant
from tests.support.waiting import until
from tests.unit.server.http_kit import data, directory_name, error
from tests.unit.server.kit import Running, Socket

TASK = {
    "queue": "initial",
    "handler": "report",
    "payload": {"n": 9007199254740993},
    "priority": 7,
    "deadline_ms": 60_000,
}
DAILY = {"type": "cron", "expression": "0 3 * * *", "timezone": "Europe/Warsaw"}
EACH_SECOND = {"type": "interval", "every_ms": 1000}


def make(tenant: Running, name: str = "nightly", trigger: Any = None, **fields: Any) -> httpx2.Response:
    definition = {"task": TASK, "trigger": trigger or DAILY, **fields}
    return tenant.http.post("/v1/schedules", json={"name": name, "definition": definition})


def when(text: str) -> datetime:
    return datetime.fromisoformat(text)


def test_a_schedule_is_made_once(tenant: Running) -> None:
    response = make(tenant)
    schedule = data(response, 201)
    path = f"/v1/schedules/{schedule['schedule_id']}"
    assert (response.headers["location"], response.headers["etag"]) == (path, '"1"')
    assert (schedule["version"], schedule["paused"], schedule["status"]) == (1, False, "waiting")
    assert when(schedule["next_at"]) > datetime.now(UTC)
    assert data(make(tenant, misfire={"policy": "once"}, jitter_ms=0))["schedule_id"] == schedule["schedule_id"]
    other = make(tenant, overlap="allow")
    assert error(other)[:2] == (409, "ALREADY_EXISTS")
    assert other.json()["error"]["details"] == {"schedule_id": schedule["schedule_id"]}
    assert data(tenant.http.get(path)) == schedule
    repeated = tenant.http.post(f"{path}/versions", json={"definition": schedule["definition"]})
    assert (data(repeated)["version"], data(repeated)["definition"]) == (1, schedule["definition"])
    assert data(tenant.http.get("/v1/schedules", params={"name": "nightly"}))["items"] == [schedule]


def test_a_tick_is_a_task_with_the_values_of_its_version(tenant: Running) -> None:
    schedule = data(make(tenant, "poll", EACH_SECOND), 201)
    with Socket(tenant) as worker:
        worker.hello("report")
        (task,) = next(tasks for _ in range(20) if (tasks := worker.claim()))
    assert (task["priority"], task["payload"], task["schedule_id"]) == (7, TASK["payload"], schedule["schedule_id"])
    assert when(task["deadline"]) - when(task["nominal_at"]) == timedelta(minutes=1)
    stored_task = tenant.task(task["task_id"])
    names = ("schedule_id", "schedule_version", "nominal_at", "deadline")
    assert [stored_task[name] for name in names] == [schedule["schedule_id"], 1, task["nominal_at"], task["deadline"]]
    firings = data(tenant.http.get(f"/v1/schedules/{schedule['schedule_id']}/firings"))["items"]
    (firing,) = [item for item in firings if item.get("task_id") == task["task_id"]]
    assert (firing["outcome"], firing["nominal_at"], firing["manual"]) == ("fired", task["nominal_at"], False)
    run = f"/v1/schedules/{schedule['schedule_id']}/run"
    repeated = tenant.http.post(run, json={"at": task["nominal_at"]}, headers={"Idempotency-Key": "a"})
    assert data(repeated)["task_id"] == task["task_id"], "a tick that has fired is not made up"
    listed = data(tenant.http.get("/v1/tasks", params={"schedule_id": schedule["schedule_id"]}))["items"]
    assert task["task_id"] in [item["task_id"] for item in listed]
    assert data(tenant.http.get("/v1/tasks", params={"schedule_id": "0" * 32}))["items"] == []


def test_versions_never_change(tenant: Running) -> None:
    first = data(make(tenant), 201)
    path = f"/v1/schedules/{first['schedule_id']}/versions"
    changed = {"definition": {**first["definition"], "trigger": {"type": "once", "at": "2030-01-01T00:00:00+01:00"}}}
    added = tenant.http.post(path, json=changed, headers={"If-Match": '"1"'})
    assert (data(added, 201)["version"], added.headers["etag"]) == (2, '"2"')
    assert data(added, 201)["definition"]["trigger"] == {"type": "once", "at": "2029-12-31T23:00:00.000000Z"}
    stale = tenant.http.post(path, json={"definition": first["definition"]}, headers={"If-Match": '"1"'})
    assert (error(stale)[:2], stale.json()["error"]["details"]) == ((412, "PRECONDITION_FAILED"), {"revision": 2})
    assert [item["version"] for item in data(tenant.http.get(path))["items"]] == [2, 1]
    assert data(tenant.http.get(f"{path}/1"))["definition"] == first["definition"]
    assert error(tenant.http.get(f"{path}/3"))[:2] == (404, "NOT_FOUND")
    assert tenant.http.patch(f"{path}/1", json={}).status_code == tenant.http.delete(f"{path}/1").status_code == 405


def test_a_schedule_is_paused_previewed_and_deleted(tenant: Running) -> None:
    created = data(make(tenant), 201)
    path = f"/v1/schedules/{created['schedule_id']}"
    paused = tenant.http.post(f"{path}/pause")
    assert (data(paused)["status"], data(tenant.http.post(f"{path}/pause"))["revision"]) == ("paused", 2)
    coming = data(tenant.http.get(f"{path}/next", params={"count": 2}))
    assert (len(coming["times"]), coming["paused"]) == (2, True)
    assert data(tenant.http.post(f"{path}/resume"))["status"] == "waiting"
    around = {"trigger": {**DAILY, "expression": "30 2 * * *"}, "count": 2, "after": "2027-03-27T12:00:00Z"}
    previewed = data(tenant.http.post("/v1/schedules:preview", json=around))
    assert previewed == {"times": ["2027-03-28T01:00:00.000000Z", "2027-03-29T00:30:00.000000Z"]}
    assert error(tenant.http.delete(path, headers={"If-Match": '"1"'}))[:2] == (412, "PRECONDITION_FAILED")
    assert data(tenant.http.delete(path)) == {"schedule_id": created["schedule_id"], "deleted": True}
    assert error(tenant.http.get(path))[:2] == error(tenant.http.delete(path))[:2] == (404, "NOT_FOUND")
    assert data(make(tenant, overlap="allow"), 201)["version"] == 1


def test_schedule_can_be_run_manually(tenant: Running) -> None:
    created = data(make(tenant), 201)
    path = f"/v1/schedules/{created['schedule_id']}/run"

    def run(key: str, **body: str) -> httpx2.Response:
        return tenant.http.post(path, json=body, headers={"Idempotency-Key": key})

    first, repeated = run("a"), run("a")
    assert data(first, 201)["task_id"] == data(repeated)["task_id"] != data(run("b"), 201)["task_id"]
    assert repeated.headers["idempotency-replayed"] == "true"
    past = data(run("c", at="2026-01-01T03:00:00+01:00"), 201)
    assert past["nominal_at"] == "2026-01-01T02:00:00.000000Z"
    assert when(past["deadline"]) > datetime.now(UTC)
    assert data(run("d", at="2026-01-01T02:00:00Z"))["task_id"] == past["task_id"]
    assert error(run("e", at="2030-01-01T00:00:00Z"))[:2] == (400, "INVALID_ARGUMENT")
    assert error(tenant.http.post(path))[2] == "header.Idempotency-Key"
    firings = data(tenant.http.get(f"/v1/schedules/{created['schedule_id']}/firings"))["items"]
    assert [item["manual"] for item in firings] == [True] * 3


def test_a_tick_whose_queue_is_gone_waits(tenant: Running) -> None:
    queue = tenant.http.post("/v1/queues", json={"name": "short-lived"}).json()["data"]["queue_id"]
    definition = {"task": {"queue": "short-lived", "handler": "h"}, "trigger": EACH_SECOND}
    sent = {"name": "poll", "paused": True, "definition": definition}
    path = f"/v1/schedules/{data(tenant.http.post('/v1/schedules', json=sent), 201)['schedule_id']}"
    assert tenant.http.delete(f"/v1/queues/{queue}").status_code == 200
    tenant.http.post(f"{path}/resume")
    until(lambda: data(tenant.http.get(f"{path}/firings"))["items"])
    (refused,) = data(tenant.http.get(f"{path}/firings"))["items"]
    assert (refused["outcome"], refused["error"]) == ("refused", "its queue is full, or deleted")
    definition["task"]["queue"] = "initial"
    assert data(tenant.http.post(f"{path}/versions", json={"definition": definition}), 201)["version"] == 2
    until(lambda: tenant.http.get("/v1/tasks").json()["data"]["items"])


def test_schedules_are_listed_page_by_page(tenant: Running) -> None:
    names = [f"s{number}" for number in range(5)]
    for name in reversed(names):
        make(tenant, name)
    seen, cursor = [], None
    while cursor is not None or not seen:
        page = data(tenant.http.get("/v1/schedules", params={"limit": 2} | ({"cursor": cursor} if cursor else {})))
        seen += [item["name"] for item in page["items"]]
        cursor = page.get("next_cursor")
    assert seen == names


@pytest.mark.parametrize(
    ("change", "field", "text"),
    [
        ({"trigger": {**DAILY, "expression": "0 3 * *"}}, "trigger.expression", "has 4 fields, not 5"),
        ({"trigger": {**DAILY, "expression": "0 0 3 * * *"}}, "trigger.expression", "has 6 fields"),
        ({"trigger": {**DAILY, "expression": "0 0 30 2 *"}}, "trigger.expression", "bad day-of-month"),
        ({"trigger": {**DAILY, "timezone": "CEST"}}, "trigger.timezone", "there is no time zone 'CEST'"),
        ({"trigger": {"type": "interval", "every_ms": 999}}, "trigger.every_ms", ""),
        ({"trigger": {"type": "once", "at": "2020-01-01T00:00:00Z"}}, "trigger", "would never run"),
        ({"trigger": {"type": "once", "at": "2099-01-01T00:00:00Z"}}, "trigger.at", "more than ten years"),
        ({"trigger": {"type": "once", "at": "tomorrow, at noon or so"}}, "trigger.at", "not a time"),
        ({"trigger": {"type": "never"}}, "trigger.type", ""),
        ({"end_at": "2020-01-01T00:00:00Z"}, "trigger", "would never run"),
        ({"start_at": "9999-01-01T00:00:00Z"}, "start_at", "more than ten years"),
        ({"misfire": {"policy": "all", "max": 1001}}, "misfire.max", ""),
        ({"overlap": "wait"}, "overlap", ""),
        ({"jitter_ms": 3_600_001}, "jitter_ms", ""),
        ({"task": {**TASK, "delay_ms": 5}}, "task.delay_ms", ""),
        ({"task": {**TASK, "priority": 10}}, "task.priority", ""),
        ({"task": {"handler": "h"}}, "task.queue_id", "exactly one of"),
        ({"task": {**TASK, "partition": "!p"}, "overlap": "queue"}, "task.partition", "takes no order"),
        ({"task": {**TASK, "payload": "x" * 300_000}}, "task.payload", ""),
    ],
)  # fmt: skip
def test_invalid_definition_error_names_field(
    server: Running, change: dict[str, Any], field: str | None, text: str
) -> None:
    refused = make(server, "wrong", **change)
    assert error(refused)[::2] == (413 if field == "task.payload" else 400, field and f"definition.{field}")
    assert text in refused.json()["error"]["message"]
    assert data(server.http.get("/v1/schedules"))["items"] == []


def test_a_schedule_needs_both_scopes_for_its_queue(tenant: Running) -> None:
    created = data(make(tenant), 201)
    path = f"/v1/schedules/{created['schedule_id']}"
    other = tenant.http.post("/v1/queues", json={"name": "other"}).json()["data"]["queue_id"]
    name = directory_name(tenant)
    both = (Grant("schedules:manage"), Grant("tasks:submit", [other]), Grant("tasks:read", [other]))
    limited = tenant.seen_by(*tenant.grant(*both, environment=name))
    alone = tenant.seen_by(*tenant.grant(Grant("schedules:manage"), environment=name))
    for seen in (limited, alone):
        with seen.http as http:
            key = {"Idempotency-Key": "k"}
            assert error(http.post(f"{path}/run", headers=key))[:2] == (403, "PERMISSION_DENIED")
            assert error(make(seen, "mine"))[:2] == (403, "PERMISSION_DENIED")
            assert http.post(f"{path}/pause").status_code == 200
            if seen is limited:
                assert data(http.get("/v1/schedules"))["items"] == []
                assert error(http.get(path))[:2] == (403, "PERMISSION_DENIED")


def test_blocked_schedule_names_the_unfinished_task(tenant: Running) -> None:
    path = f"/v1/schedules/{data(make(tenant, 'stuck', EACH_SECOND, overlap='skip'), 201)['schedule_id']}"
    until(lambda: "skipped" in data(tenant.http.get(path))["why"])
    (task_id,) = [item["task_id"] for item in data(tenant.http.get(f"{path}/firings"))["items"] if "task_id" in item]
    assert f"because task {task_id} is still QUEUED" in data(tenant.http.get(path))["why"]


def test_default_attempts_match_a_schedule_that_was_stored_without_them(tenant: Running) -> None:
    """Version 1.2 stored a request with three attempts like one without the field."""
    assert make(tenant).status_code == 201
    assert [make(tenant, task=TASK | {"max_attempts": count}).status_code for count in (3, 4)] == [200, 409]
