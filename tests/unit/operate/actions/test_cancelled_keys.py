"""A cancellation by id does not shorten a ``key_ttl``. Other cancellations free the key of an unstarted task."""

import pytest

from taskmq.outcome import Yield
from tests.unit.web.shop import opened

DAY = 86_400
ROUTES = {
    "handle": (lambda app, task_id: app.handle(task_id).cancel(), True),
    "bulk": (lambda app, task_id: app.tasks().cancel_all(), False),
}


@pytest.mark.parametrize("route", ROUTES)
@pytest.mark.parametrize("shape", ["waiting", "claimed", "workflow"])
def test_only_a_cancellation_by_id_keeps_the_key(shop, route, shape):
    cancel, keeps_key = ROUTES[route]

    def call():
        if shape == "workflow":
            return shop.app.start(shop.part.step("payout"), key="payout-7", key_ttl="7d")
        return shop.part.using(key="payout-7", key_ttl="7d").enqueue("payout")

    first = call()
    deliveries = shop.claim("parts") if shape == "claimed" else []
    cancel(shop.app, first.id)
    for delivery in deliveries:
        shop.settle(delivery, Yield())
    shop.poll()
    assert (first.state(), call().duplicate) == ("CANCELLED", keeps_key)
    shop.poll(8 * DAY)
    assert not call().duplicate


def test_cancellation_in_the_dashboard_keeps_the_key(app):
    pay_out = app.ref("pay_out", key="payout-7", key_ttl="7d")
    first = pay_out.enqueue()
    with opened(app) as visitor:
        visitor.post("/do/cancel_task", task=first.id, back="/")
    assert (first.state(), pay_out.enqueue().duplicate) == ("CANCELLED", True)
