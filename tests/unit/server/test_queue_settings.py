"""A queue's settings over HTTP: the same as the library's, by other names."""

from dataclasses import fields
from typing import Any

import msgspec
import pytest
from sqlalchemy import select

from taskmq import App
from taskmq._model.queue import QueueConfig
from taskmq._protocol.queues import QueueSettings
from taskmq._server.database.tables import queues
from taskmq._server.http.requests import ChangeQueue
from taskmq.client import Queue
from tests.unit.server.http_kit import TASK, error, post
from tests.unit.server.kit import Running

OTHERS: dict[str, tuple[str, Any]] = {
    "weight": ("weight", 2),
    "order": ("order", "aging"),
    "aging_step": ("aging_step_ms", 2000),
    "max_running": ("max_running", 3),
    "max_queued": ("max_queued", 4),
    "rate": ("start_rate", {"count": 5, "period_ms": 1000, "burst": 6}),
    "paused": ("paused", True),
    "on_dead": ("on_dead", "continue"),
    "lease": ("lease_ms", 7000),
    "share": ("share", "time"),
    "partition_max_running": ("partition_max_running", 8),
    "partition_rate": ("partition_rate", {"count": 9, "period_ms": 1000, "burst": 9}),
}
"""Each setting of the library, how it is called over HTTP, and a value that is not its default."""


def test_every_setting_of_a_queue_can_be_set_over_http(tenant: Running) -> None:
    """Each field of QueueConfig has one in new queues, patches and the client, and the store takes what it says."""
    names = {name for name, _ in OTHERS.values()}
    assert OTHERS.keys() == {field.name for field in fields(QueueConfig)} - {"partition_budget"}
    assert names == set(QueueSettings.__struct_fields__) == set(ChangeQueue.__struct_fields__)
    assert names <= set(Queue.__struct_fields__)
    values = dict(OTHERS.values())
    created = tenant.http.post("/v1/queues", json={"name": "made", **values}).json()["data"]
    plain = tenant.http.post("/v1/queues", json={"name": "patched"}).json()["data"]
    patched = tenant.http.patch(f"/v1/queues/{plain['queue_id']}", json=values).json()["data"]
    assert {name: created[name] for name in names} == {name: patched[name] for name in names} == values
    queue_stats = tenant.store.stats([created["queue_id"], patched["queue_id"], tenant.submit("k")["queue_id"]])
    configs = {stats.name: stats.config for stats in queue_stats}
    first, second, default = (configs[item["queue_id"]] for item in (created, patched, tenant.submit("k")))
    for name in OTHERS:
        assert getattr(first, name) == getattr(second, name) != getattr(default, name), name


def test_a_full_queue_refuses_a_task_until_there_is_room(tenant: Running) -> None:
    for bad in (0, -1, 1_000_001, "4", 1.0, True):
        assert error(tenant.http.post("/v1/queues", json={"name": "small", "max_queued": bad})) == (
            400, "INVALID_ARGUMENT", "max_queued",
        )  # fmt: skip
    tenant.http.post("/v1/queues", json={"name": "small", "max_queued": 1})
    first = tenant.submit("first", queue="small")
    refused = post(tenant, {**TASK, "queue": "small"})
    assert (error(refused)[:2], refused.headers["retry-after"]) == ((429, "QUOTA_EXCEEDED"), "1")
    details = refused.json()["error"]["details"]
    assert (details["limit"], details["max"], details["current"]) == ("queue.max_queued", 1, 1)
    assert tenant.submit("first", queue="small")["task_id"] == first["task_id"]
    tenant.http.post(f"/v1/tasks/{first['task_id']}/cancel")
    assert post(tenant, {**TASK, "queue": "small"}).status_code == 201


def test_servers_of_two_versions_share_the_rows(tenant: Running) -> None:
    """What is not set is not written, for an older one may not know it; what is of a newer one is passed over."""
    with tenant.database.read() as connection:
        rows = connection.execute(
            select(queues.c.settings).where(queues.c.environment_id == tenant.environment)
        ).scalars()
        (written,) = [msgspec.json.decode(row) for row in rows]
    assert None not in written.values()
    newer = msgspec.json.encode({**written, "of_a_newer_server": 1})
    assert msgspec.json.decode(newer, type=QueueSettings) == QueueSettings()


def test_app_does_not_reorder_a_queue_that_has_tasks(tenant: Running, caplog: pytest.LogCaptureFixture) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        app.ref("h", queue="busy", delay=3600).enqueue()
        before = app.queue("busy").stats().config.order
    declared_config = QueueConfig(order="strict" if before == "aging" else "aging", weight=2)
    with App(tenant.url, credentials=tenant.credentials(), queues={"busy": declared_config}) as app:
        app.task(name="h", queue="busy")(lambda: None)
        with app.worker(concurrency=1):
            config = app.queue("busy").stats().config
    assert (config.order, config.weight) == (before, 2)
    assert f"queue busy: order stays {before!r}" in caplog.text
