"""A customer's budget (model.md §6) holds with several workers, crashes, pauses and a shared key, in simulated time."""

import time
from contextlib import ExitStack
from random import Random
from typing import NamedTuple

import pytest

from taskmq import App, Budget, Defer, InvalidArgument, Limit, QueueConfig, Retry, TaskFailed, current
from taskmq._stores.base import Claim

pytestmark = pytest.mark.simulated

PLAN, PERIOD, DURATION = Budget(1000, 60), 60, 300
SLACK = 4
"""The seconds by which a time slot of the window and a worker's polling may delay a start."""


class Call(NamedTuple):
    at: float
    cost: int


class Service:
    """A free customer with a large backlog, and one without a budget. Both use the provider's key."""

    def __init__(self, seed, url="memory://"):
        self.random, self.began_at = Random(seed), time.monotonic()
        self.app = App(url, queues={"default": QueueConfig(partition_budget=PLAN, lease=5)})
        self.calls = {"free": [], "paid": []}
        self.pauses = []
        """The periods in which the free customer or the key was paused."""
        self.lost_charges = []
        """The estimates of the free customer's tasks that a worker has claimed before it crashed."""

        @self.app.task(name="call", partition=lambda customer, cost: customer, retry=Retry(max_attempts=50))
        def call(customer: str, cost: int) -> None:
            self.calls[customer].append(Call(self.now(), cost))
            time.sleep(0.5)
            current().report_cost(cost)

        order_count = self.random.choice([0, 5])
        self.app.customer("paid").configure(budget=None)
        for customer, count in {"free": 150, "paid": 1000}.items():
            self.app.enqueue_many(self._message(call, customer, number, order_count) for number in range(count))

    def _message(self, call, customer, number, order_count):
        cost = self.random.choice([50, 100, 300])
        limit = Limit("provider", 3, budget="1000000/m", cost=cost + self.random.choice([0, 100]))
        order = {"ordered_by": f"{customer}/{number % order_count}"} if order_count else {}
        return call.using(limit=limit, **order).message(customer, cost)

    def now(self):
        return time.monotonic() - self.began_at

    def run(self, *, has_incidents):
        with ExitStack() as stack:
            stack.enter_context(self.app)
            for _ in range(3):
                stack.enter_context(self.app.worker(concurrency=2, prefetch=0))
            while self.now() < DURATION:
                time.sleep(self.random.uniform(5, 30))
                if has_incidents:
                    self.random.choice([self.crash, self.crash, self.pause])()

    def crash(self):
        """Claim tasks and never settle them."""
        claim = Claim(queues=["default"], limit=2, worker="crashed", lease=5_000_000, runs=False)
        for info in self.app.store.get([delivery.id for delivery in self.app.store.claim(claim).deliveries]):
            if info._customer == "free":
                self.lost_charges.append(Call(self.now(), info.limit.cost))

    def pause(self):
        control, began_at = self.random.choice([self.app.customer("free"), self.app.limit("provider")]), self.now()
        control.pause()
        time.sleep(self.random.uniform(1, 20))
        control.resume()
        self.pauses.append((began_at, self.now()))

    def spent(self, at, period):
        return sum(call.cost for call in (*self.calls["free"], *self.lost_charges) if at - period < call.at < at)


def _check_budget(service):
    starts = [call.at for call in service.calls["free"]]
    assert len(starts) > 10
    for start in starts:
        assert service.spent(start - 0.01, PERIOD - 0.1) < PLAN.amount, f"a start without budget at {start}"
    for second in range(20, DURATION):
        is_paused = any(began_at < second and second - 12 < ended_at for began_at, ended_at in service.pauses)
        if not is_paused and service.spent(second, PERIOD + 12 + SLACK) < PLAN.amount:
            assert any(second - 12 < start <= second for start in starts), f"a stall with budget left at {second}"


@pytest.mark.parametrize("seed", [0])
def test_customer_starts_tasks_exactly_while_it_has_budget(seed):
    service = Service(seed)
    service.run(has_incidents=True)
    _check_budget(service)


@pytest.mark.parametrize("seed", [0])
def test_exhausted_customer_leaves_the_key_to_the_other(seed):
    service = Service(seed)
    service.run(has_incidents=False)
    starts = [call.at for calls in service.calls.values() for call in calls]
    assert sum(start < 100 for start in starts) > 0.95 * 100 * 3 / 0.5


def _wait_first(task):
    task.sleep("approval", 5)
    task.report_cost(100)


def _call_and_wait(task):
    task.checkpoint("call", task.report_cost, 100)
    for number in range(3):
        task.sleep(f"approval {number}", 5)


def _call_without_a_report(task):
    task.checkpoint("call", int)
    task.sleep("approval", 5)


def _defer_first(task):
    if task.epoch < 3:
        raise Defer(5)
    task.report_cost(100)


@pytest.mark.parametrize(
    ("function", "spent", "key_spent"),
    [(_wait_first, 100, 100), (_call_and_wait, 100, 100), (_defer_first, 100, 700), (_call_without_a_report, 300, 600)],
)
def test_waiting_is_free(function, spent, key_spent):
    app = App("memory://", queues={"default": QueueConfig(partition_budget="1000/d", partition_rate="1/h")})

    @app.task(name="agent", partition="acme", limit=Limit("provider", budget="10000/d", cost=300))
    def agent() -> None:
        function(current())

    with app, app.worker():
        agent.enqueue().result(timeout=60)
        assert (app.customer("acme").info()[0].spent, app.limit("provider").info().spent) == (spent, key_spent)


def test_negative_cost_fails_the_task(app):
    @app.task(name="call")
    def call() -> None:
        current().report_cost(-5)

    with app.worker(), pytest.raises((TaskFailed, InvalidArgument), match="the cost -5 is negative"):
        call.enqueue().result(timeout=60)
