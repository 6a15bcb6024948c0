"""A request that a released server has accepted is recognized when it is repeated after the upgrade."""

import json
import subprocess
import sys

import httpx2
import pytest

from taskmq._protocol.tasks import Submit, TaskFields
from tests.release.earlier.upgrade import ROLLBACK_RELEASES, ROOT, extract
from tests.unit.server.commands import PLACE, environment, server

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


def send_requests(client):
    """Send each field by each route, and return the status of each response by route and fields."""
    statuses = {}
    for number, fields in enumerate([*FIELDS, *SUBMIT_FIELDS]):
        task, label = {"queue": "initial", "handler": "report", **fields}, json.dumps(fields)
        response = client.post("/v1/tasks", json=task, headers={"Idempotency-Key": f"task-{number}"})
        statuses["task", label] = response.status_code
        response = client.post("/v1/tasks:batch", json={"items": [{**task, "idempotency_key": f"item-{number}"}]})
        statuses["item", label] = response.json()["data"]["items"][0]["status"]
        if fields in FIELDS:
            workflow = {"steps": [{"name": "only", "task": task}], "value": "only"}
            response = client.post("/v1/workflows", json=workflow, headers={"Idempotency-Key": f"workflow-{number}"})
            statuses["workflow", label] = response.status_code
            definition = {"task": task, "trigger": {"type": "cron", "expression": "0 3 29 2 *"}}
            response = client.post("/v1/schedules", json={"name": f"report-{number}", "definition": definition})
            statuses["schedule", label] = response.status_code
            if response.is_success:
                path = f"/v1/schedules/{response.json()['data']['schedule_id']}/versions"
                statuses["version", label] = client.post(path, json={"definition": definition}).status_code
    return statuses


def test_every_field_is_sent():
    names = {name for fields in (*FIELDS, *SUBMIT_FIELDS) for name in fields}
    unsent_names = {"queue", "queue_id", "handler", "debounce"}  # debounce can only be null, which is not content
    assert names == {*TaskFields.__struct_fields__, *Submit.__struct_fields__} - unsent_names


@pytest.mark.parametrize("release", ROLLBACK_RELEASES)
def test_repeated_request_gets_the_same_status_after_the_upgrade(release, tmp_path):
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(release, release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    credentials, statuses = tmp_path / "credentials.json", []
    for package_folder in (release_folder, ROOT):
        options = {"env": environment(tmp_path, package_folder), "cwd": tmp_path, "check": True, "capture_output": True}
        subprocess.run([sys.executable, "-m", "taskmq", "migrate", "up"], **options)
        if not credentials.exists():
            bootstrap = ["admin", "bootstrap", *PLACE, "--output", credentials]
            subprocess.run([sys.executable, "-m", "taskmq", *bootstrap], **options)
        headers = {"Authorization": f"Bearer {json.loads(credentials.read_text())['token']}"}
        with (
            server(tmp_path, package_folder=package_folder) as (_, url),
            httpx2.Client(base_url=url, headers=headers, trust_env=False, timeout=60) as client,
        ):
            if not statuses:
                assert {
                    key: status for key, status in send_requests(client).items() if status not in (200, 201, 202)
                } == {}
            statuses.append(send_requests(client))
    assert statuses[1] == statuses[0]
