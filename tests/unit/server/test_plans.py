"""The plans of customers on a server."""

from typing import Any

import pytest

from taskmq import App, QueueConfig, Rate
from taskmq._server.permissions import Grant
from tests.unit.server.kit import Running


def test_only_an_operator_can_lift_the_plan_of_a_queue(tenant: Running) -> None:
    queues = {"hooks": QueueConfig(partition_max_running=2, partition_rate="60/m")}
    with App(tenant.url, credentials=tenant.credentials(), queues=queues) as app:
        customer = app.partition("hooks", "acme")

        def plan() -> tuple[Any, ...]:
            info = customer.info()
            return info.max_running, info.rate

        assert app.queue("hooks").stats().config.partition_rate == Rate.window(60, 60)
        tenant.submit("first", queue="hooks", partition="acme", partition_max_running=50)
        assert plan() == (2, Rate.window(60, 60))
        assert customer.configure(max_running=None, rate="9/s")
        tenant.submit("second", queue="hooks", partition="acme", partition_max_running=50)
        app.queue("hooks").configure(partition_max_running=3, partition_rate=None)
        assert plan() == (None, Rate.window(9, 1))
        assert (customer.reset(), customer.reset()) == (True, False)
        assert plan() == (3, None)


@pytest.mark.parametrize("action", [{"action": "configure", "max_running": 9}, {"action": "reset"}], ids=str)
def test_producer_cannot_configure_a_customer(tenant: Running, action: dict[str, Any]) -> None:
    producer = tenant.seen_by(*tenant.grant(Grant("tasks:submit"), Grant("tasks:read"), Grant("tasks:manage")))
    with producer.http:
        path = f"/v1/queues/{producer.submit('first', partition='acme')['queue_id']}/partitions"
        assert producer.http.post(path, json={"partition": "acme", **action}).status_code == 403


@pytest.mark.parametrize(
    "fields",
    [{"max_running": 0}, {"weight": None}, {"start_rate": "fast"}, {"action": "pause"}, {"partition": "!order"}],
    ids=str,
)
def test_invalid_plan_is_rejected(tenant: Running, fields: dict[str, Any]) -> None:
    queue_id = tenant.submit("first", partition="acme")["queue_id"]
    body = {"partition": "acme", "action": "configure", "max_running": 2} | fields
    assert tenant.http.post(f"/v1/queues/{queue_id}/partitions", json=body).status_code == 400


@pytest.mark.parametrize(("fields", "weight"), [({}, 5), ({"partition_weight": 1}, 1)])
def test_omitted_weight_is_kept(tenant: Running, fields: dict[str, int], weight: int) -> None:
    tenant.submit("first", partition="acme", partition_weight=5)
    queue_id = tenant.submit("second", partition="acme", **fields)["queue_id"]
    assert tenant.store.partitions(queue_id)[0].weight == weight
