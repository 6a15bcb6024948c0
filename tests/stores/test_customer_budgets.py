"""The budget of a customer's plan, and what waiting costs under a plan (model.md §6), on every complete store."""

from contextlib import closing

import pytest

from taskmq import App, Budget, InvalidArgument, Limit, QueueConfig
from taskmq._model.cost import RunCost
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.common.inheritance import finish_inheritance
from taskmq.outcome import Ack, Defer, Retry, Yield
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

SECOND = 1_000_000
NAMES = ("memory", "redis", "redis-cluster", "postgresql", "mariadb")


class Service:
    """An app whose tasks the test claims and settles itself."""

    def __init__(self, app, clock):
        self.app, self.store, self.clock = app, app.store, clock

    def plan(self, **settings):
        self.app.queue("default").configure(**settings)

    def add(self, customer, count=1, cost=None, **options):
        limit = None if cost is None else Limit("llm", budget="1000000/d", cost=cost)
        task = self.app.ref("call").using(partition=customer, limit=limit, **options)
        return self.app.enqueue_many(task.message() for _ in range(count))

    def claim(self, limit=100, queue="default"):
        return self.store.claim(Claim(queues=[queue], limit=limit, worker="w", runs=False)).deliveries

    def settle(self, deliveries, outcome=None, cost=None):
        items = [
            Settlement(delivery, outcome or Ack(), 0, None if cost is None else RunCost.of(cost))
            for delivery in deliveries
        ]
        assert all(self.store.settle(Settle(items=items)))

    def drain(self, cost=None):
        count = 0
        while deliveries := self.claim(1):
            self.settle(deliveries, cost=cost)
            count += 1
        return count

    def spent(self, customer):
        return [info.spent for info in self.app.customer(customer).info()]


@pytest.fixture(params=NAMES)
def service(request, tmp_path):
    with closing(App("memory://")) as app:
        clock = FakeClock()
        app._store = STORES[request.param](clock, tmp_path)
        yield Service(app, clock)


@pytest.mark.parametrize("options", [{}, {"ordered_by": "chat"}])
def test_last_task_overdraws_and_a_raised_plan_releases_the_others(service, options):
    service.plan(partition_budget="1000/d")
    handles = service.add("acme", 10, 300, **options)
    service.add("bolt", 1, 300)
    assert (service.drain(), service.spent("acme"), service.spent("bolt")) == (5, [1200], [300])
    explanation = service.app.why(handles[4].id)
    assert "acme has spent 1,200 of its budget of 1000/d" in explanation
    assert "the next task may start at" in explanation
    assert f"taskmq customer configure acme --queue {handles[4].queue} --budget" in explanation
    service.app.customer("acme").configure(budget="1800/d")
    assert (service.drain(), service.spent("acme")) == (2, [1800])
    service.app.customer("acme").reset()
    assert (service.drain(), service.spent("acme")) == (0, [1800])
    service.plan(partition_budget="2000/d")
    assert service.drain() == 1
    service.plan(partition_budget=None)
    assert (service.drain(), service.spent("acme")) == (3, [2100])


def test_own_budget_applies_in_a_queue_without_a_plan_and_in_a_later_one(service):
    service.add("bolt", 3, 600)
    service.app.customer("acme").configure(budget="1000/d")
    service.add("acme", 3, 600)
    service.add("acme", 3, 600, queue="later")
    finish_inheritance(service.store, "later")
    assert (service.drain(), len(service.claim(queue="later"))) == (5, 2)
    assert [info.budget for info in service.app.customer("acme").info()] == [Budget(1000, 86_400)] * 2


def test_window_slides(service):
    service.plan(partition_budget="1000/m")
    service.add("acme", 3, 1000)
    assert service.drain() == 1
    service.clock.advance(59)
    assert service.drain() == 0
    service.clock.advance(2)
    assert service.drain() == 1


@pytest.mark.parametrize(
    ("estimate", "outcome", "cost", "customer_spent", "key_spent"),
    [
        (500, Ack(), 20, 20, 20),
        (500, Ack(), 5000, 5000, 5000),
        (500, Ack(), None, 500, 500),
        (None, Ack(), 70, 70, 0),
        (500, Retry(delay=SECOND), None, 0, 500),
        (500, Retry(delay=SECOND), 40, 40, 40),
        (500, Yield(), None, 0, 0),
    ],
)
def test_outcome_corrects_the_customer_and_the_key(service, estimate, outcome, cost, customer_spent, key_spent):
    service.plan(partition_budget="1000/d")
    service.add("acme", 1, estimate)
    service.settle(service.claim(), outcome, cost)
    assert service.spent("acme") == [customer_spent]
    assert sum(info.spent for info in service.store.limits(["llm"])) == key_spent


def test_expired_lease_releases_the_reservation(service):
    service.plan(partition_budget="1000/d")
    service.add("acme", 1, 400)
    service.claim()
    service.clock.advance(3600)
    assert (service.drain(), service.spent("acme")) == (1, [400])


def test_parked_task_has_spent_nothing(service):
    service.plan(partition_budget="1000/d")
    service.app.limit("llm").pause()
    service.add("acme", 6, 500)
    assert (service.drain(), service.spent("acme")) == (0, [0])
    service.app.limit("llm").resume()
    assert (service.drain(), service.spent("acme")) == (2, [1000])


def test_erasure_removes_the_spending(service):
    service.plan(partition_budget="1000/d", partition_rate="10/h")
    service.add("acme", 1, 1000)
    service.drain()
    service.app.customer("acme").erase()
    assert service.store.stats()[0].partitions == 0
    service.add("acme", 1, 1000)
    assert service.drain() == 1


@pytest.mark.parametrize("options", [{}, {"ordered_by": "chat"}])
def test_deferred_task_neither_uses_the_rate_nor_waits_for_it(service, options):
    service.plan(partition_rate="2/h")
    service.add("acme", 1, **options)
    for _ in range(4):
        (delivery,) = service.claim()
        service.settle([delivery], Defer(SECOND))
        service.clock.advance(2)
    (delivery,) = service.claim()
    service.settle([delivery], Retry(delay=0))
    (delivery,) = service.claim()  # the retry takes the second token
    service.settle([delivery], Defer(0))
    service.add("acme", 5)
    assert service.drain() == 1


@pytest.mark.parametrize("options", [{}, {"ordered_by": "chat"}])
def test_resume_ends_the_deferral_of_a_customer(service, options):
    service.add("acme", 3, **options)
    service.settle(service.claim(1), Defer(3600 * SECOND, partition=True))
    assert service.drain() == 0
    assert service.app.customer("acme").resume() == ["default"]
    assert service.drain() == 3


@pytest.mark.parametrize("options", [{}, {"ordered_by": "chat"}])
def test_run_now_ends_the_deferral_of_a_customer(service, options):
    first, *_ = service.add("acme", 3, **options)
    service.settle(service.claim(1), Defer(3600 * SECOND, partition=True))
    assert service.drain() == 0
    assert first.run_now()
    assert service.drain() == 3


def test_cost_is_compared_with_the_current_budget_of_its_key(service):
    task = service.app.ref("call").using(limit=Limit("tokens", budget="100/d", cost=101))
    with pytest.raises(InvalidArgument, match="cost 101 is above the whole budget of limit 'tokens', 100/d"):
        task.enqueue()
    with pytest.raises(InvalidArgument, match="cost 101 is above the whole budget"):
        service.app.start([task.step()])
    service.app.limit("tokens").configure(budget="200/d")
    task.enqueue()
    assert service.drain() == 1


@pytest.mark.parametrize("budget", ["many", "0/d", "-5/d", "100/y", 100])
def test_malformed_budget_is_rejected(budget, app):
    for configure in (
        lambda: QueueConfig(partition_budget=budget),
        lambda: app.customer("acme", queue="default").configure(budget=budget),
    ):
        with pytest.raises(InvalidArgument, match=f"budget.*{str(budget).removesuffix('/d')}"):
            configure()
