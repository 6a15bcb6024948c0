"""Send requests whose repetition a server must recognize, also after an upgrade."""

from typing import Any

RATE = {"count": 5, "period_ms": 1000}
FIELDS = [
    *({"handler_version": "v2"}, {"payload_version": "v2"}, {"payload": 7}, {"args": [7]}, {"kwargs": {"a": 7}}),
    *({"priority": 5}, {"max_attempts": 3}, {"max_attempts": 5}, {"retry": {"base_ms": 7}}, {"ordered_by": "7"}),
    *({name: 600_000} for name in ("expires_ms", "deadline_ms", "timeout_ms", "soft_timeout_ms", "retention_ms")),
    {"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"},
    *({"partition": "!7"}, {"partition": "acme"}, {"partition": "acme", "max_attempts": 3}),
    *({"partition": "acme", "partition_weight": weight} for weight in (1, 2)),
    *({"partition": "acme", **fields} for fields in ({"partition_max_running": 2}, {"partition_rate": RATE})),
    {"partition": "acme", "ordered_by": "7"},
    *({"resource_key": "crm", **fields} for fields in ({}, {"resource_max_running": 2}, {"resource_rate": RATE})),
]
SUBMIT_FIELDS = [
    *({"delay_ms": 600_000}, {"key_ttl_ms": 600_000}, {"key_until": "finished"}),
    *({name: "2035-01-01T00:00:00Z"} for name in ("available_at", "expires_at", "deadline")),
]


Exchange = tuple[str, dict[str, Any], str | None, int]
"""A request's path, body and idempotency key, and the status with which the release has answered its repetition."""


def send(client: Any, path: str, body: dict[str, Any], key: str | None) -> tuple[int, Any]:
    """Send a request, and return the status and the data of the response, or of its only item."""
    response = client.post(path, json=body, headers={"Idempotency-Key": key} if key else {})
    data = response.json().get("data")
    if path.endswith(":batch") and response.is_success:
        return data["items"][0]["status"], data
    return response.status_code, data


def send_every_field(client: Any) -> list[Exchange]:
    """Send each field by each route, and then repeat all requests."""
    requests = []

    def send_first(path: str, body: dict[str, Any], key: str | None = None) -> Any:
        status, data = send(client, path, body, key)
        assert status in (200, 201, 202), (path, body, status)
        requests.append((path, body, key))
        return data

    for number, fields in enumerate([*FIELDS, *SUBMIT_FIELDS]):
        task = {"queue": "initial", "handler": "report", **fields}
        send_first("/v1/tasks", task, f"task-{number}")
        send_first("/v1/tasks:batch", {"items": [{**task, "idempotency_key": f"item-{number}"}]})
        if fields in FIELDS:
            workflow = {"steps": [{"name": "only", "task": task}], "value": "only"}
            send_first("/v1/workflows", workflow, f"workflow-{number}")
            definition = {"task": task, "trigger": {"type": "cron", "expression": "0 3 29 2 *"}}
            schedule = send_first("/v1/schedules", {"name": f"report-{number}", "definition": definition})
            send_first(f"/v1/schedules/{schedule['schedule_id']}/versions", {"definition": definition})
    return [(*request, send(client, *request)[0]) for request in requests]
