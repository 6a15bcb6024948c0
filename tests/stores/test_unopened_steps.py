"""The sequence of an order while runnable steps are not opened yet. Slices run only when a test asks for one."""

import itertools
import random
from contextlib import closing
from dataclasses import dataclass

import pytest

from taskmq import App, ended
from taskmq._model.envelope import decode
from taskmq._model.ids import new_workflow, step_id, workflow_of
from taskmq._model.queue import Limit, QueueConfig
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.common.unopened_steps import UnopenedSteps
from taskmq._stores.redis import workflows as redis_workflows
from taskmq._stores.sql.operations import workflows as sql_workflows
from taskmq._worker.execution.workflows import enqueue
from taskmq.outcome import Ack, Defer
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

AGING_STEP = 30


@pytest.fixture
def clock():
    return FakeClock()


@pytest.fixture(params=["memory", "redis", "postgresql", "mariadb"])
def shop(request, clock, tmp_path_factory, monkeypatch):
    monkeypatch.setattr(sql_workflows, "MAX_OPENED_STEPS", 24)  # as on Redis
    monkeypatch.setattr(redis_workflows, "FIRST_OPEN_CALLS", 0)
    monkeypatch.setattr(UnopenedSteps, "_open_next", lambda self: self.workflows.clear())
    with closing(STORES[request.param](clock, tmp_path_factory.mktemp("steps"))) as store:
        yield Shop(store, clock)


@dataclass
class Task:
    order: object
    priority: int
    seq: int
    waits_for: str | None
    since: int
    has_started: bool = False


class Shop:
    """A store, and a model that checks each claim against the runnable tasks of its order."""

    def __init__(self, store, clock):
        self.store, self.clock, self.aging = store, clock, 0
        self.app = App("memory://")
        self.app._store = store
        self.work = self.app.task(name="work", queue="q")(lambda: None)
        self.waiting, self.running, self.steps_of, self.workflows = {}, [], {}, []
        self.seqs, self.claims, self.starts = itertools.count(), 0, []

    def age(self):
        self.aging = AGING_STEP * 1_000_000
        self.store.configure_queues(
            {"q": QueueConfig(order="aging", aging_step=AGING_STEP, share=None)}, overwrite=True
        )

    def note(self, task_id, options, waits_for=None):
        order, priority = options.get("ordered_by"), options.get("priority", 0)
        self.waiting[task_id] = Task(order, priority, next(self.seqs), waits_for, self.clock.now())
        return task_id

    def enqueue(self, **options):
        return self.note(self.work.using(**options).enqueue().id, options)

    def fan_out(self, route, first, steps):
        """Store a task and the steps that it will make runnable. Return that task's id."""
        if route == "returned":
            self.steps_of[task_id := self.enqueue(**first)] = steps
            return task_id
        dependency = self.work.using(**first).step()
        handle = self.app.start([self.work.using(after=dependency, **options).step() for options in steps])
        self.workflows.append(workflow := workflow_of(handle.id))
        task_id = self.note(step_id(workflow, 1), first)
        for number, options in enumerate(steps, 2):
            self.note(step_id(workflow, number), options, task_id)
        return task_id

    def key(self, task):
        rank = (task.since - task.priority * self.aging, task.priority) if self.aging else (-task.priority,)
        return not task.has_started, *rank, task.seq

    def outcome(self, delivery):
        if (steps := self.steps_of.pop(delivery.id, None)) is None:
            for task in self.waiting.values():
                if task.waits_for == delivery.id:
                    task.waits_for, task.since = None, self.clock.now()
            return Ack()
        self.workflows.append(workflow := new_workflow())
        for number, options in enumerate(steps, 1):
            self.note(step_id(workflow, number), options)
        value = [self.work.using(**options).step() for options in steps]
        return enqueue(self.store, delivery, decode(delivery.body), value, workflow)

    def exchange(self, limit, settled=None, queues=("q", "other"), defers=False):
        """Settle the oldest deliveries, and claim in the same call."""
        items = []
        while self.running and (settled is None or len(items) < settled):
            delivery, task = self.running.pop(0)
            if defers and task and task.order is not None:
                task.has_started = True
                self.waiting[delivery.id] = task
                self.waiting |= {other.id: t for other, t in self.running if t and t.order == task.order}
                self.running = [(other, t) for other, t in self.running if not t or t.order != task.order]
            items.append(Settlement(delivery, Defer(0) if delivery.id in self.waiting else self.outcome(delivery)))
        results, claimed = self.store.settle_and_claim(
            Settle(items=items), Claim(queues=list(queues), limit=limit, worker="w")
        )
        assert all(results)
        self.claims += 1
        for delivery in claimed.deliveries:
            if (task := self.waiting.get(delivery.id)) and task.order is not None:
                candidates = (
                    other for other in self.waiting.values() if other.order == task.order and not other.waits_for
                )
                assert min(candidates, key=self.key) is task, "a task has overtaken a runnable step"
            self.running.append((delivery, self.waiting.pop(delivery.id, None)))
            self.starts.append(delivery.id)
        self.clock.advance(0.001)
        return bool(claimed.deliveries or claimed.more)

    def work_off(self):
        while self.exchange(16):
            pass

    def finish(self):
        while self.waiting:
            count = len(self.starts)
            for workflow in self.workflows:
                while self.store.open_steps(workflow):
                    pass
            self.work_off()
            assert len(self.starts) > count


ROUTES = pytest.mark.parametrize("route", ["returned", "dependency"])


@ROUTES
@pytest.mark.parametrize(("customer", "ages"), [(None, True), ("acme", False)])
@pytest.mark.parametrize(
    "orders", [[0] * 40 + [1] * 40, [0, 1] * 40, [*range(2, 80), 1]], ids=["deep", "mixed", "wide"]
)
def test_new_task_follows_the_steps_and_needs_no_opener(shop, route, customer, ages, orders):
    if ages:
        shop.age()
    shop.fan_out(route, {}, [{"ordered_by": order, "partition": customer} for order in orders])
    shop.exchange(1)
    shop.exchange(1)
    task_id = shop.enqueue(ordered_by=1, partition=customer)
    shop.work_off()
    assert task_id in shop.starts
    shop.finish()


def test_task_that_was_ready_before_the_dependency_ended_follows_the_steps(shop):
    shop.fan_out("dependency", {"ordered_by": 1}, [{"ordered_by": number // 40} for number in range(80)])
    shop.exchange(1)
    shop.enqueue(ordered_by=1)
    shop.work_off()
    shop.finish()


def test_new_task_follows_steps_whose_delay_has_passed(shop):
    shop.fan_out("returned", {}, [{"ordered_by": number // 40, "delay": 1} for number in range(50)])
    shop.exchange(1)
    shop.exchange(1)
    shop.clock.advance(1)
    task_id = shop.enqueue(ordered_by=1)
    shop.work_off()
    assert task_id in shop.starts


def test_steps_with_different_priorities_keep_their_order_if_the_urgent_ones_are_created_first(shop):
    steps = [{"ordered_by": 0}] * 30 + [{"ordered_by": 1, "priority": priority} for priority in (9, 9, 5, 5, 0, 0)]
    shop.fan_out("returned", {}, steps)
    shop.exchange(1)
    shop.exchange(1)
    task_id = shop.enqueue(ordered_by=1, priority=5)
    shop.work_off()
    assert task_id in shop.starts


@pytest.mark.parametrize("shop", ["redis-cluster"], indirect=True)
def test_step_of_a_later_parent_in_the_same_order_follows_on_a_cluster(shop):
    shop.fan_out("returned", {"ordered_by": "parents"}, [{"ordered_by": number // 40} for number in range(80)])
    shop.exchange(1)
    shop.fan_out("returned", {"ordered_by": "parents"}, [{"ordered_by": 1}])
    for _ in range(4):  # a cluster opens steps and parents only after the claim
        shop.work_off()
    assert shop.starts.index(step_id(shop.workflows[0], 80)) < shop.starts.index(step_id(shop.workflows[1], 1))


@pytest.mark.parametrize("other_count", [0, 30])
def test_step_goes_first_if_the_same_claim_has_ended_its_dependency(shop, other_count):
    dependency = shop.work.using(ordered_by=1, expires=1).step()
    orders = [0] * other_count + [1]
    handle = shop.app.start([shop.work.using(after=ended(dependency), ordered_by=order).step() for order in orders])
    expected_ids = [step_id(workflow_of(handle.id), 1 + len(orders)), shop.work.using(ordered_by=1).enqueue().id]
    shop.clock.advance(1)
    shop.work_off()
    assert [task_id for task_id in shop.starts if task_id in expected_ids] == expected_ids


def test_only_the_runnable_ones_of_alternating_steps_go_first(shop):
    dependencies = [shop.work.using(queue=queue).step() for queue in ("unserved", "q")]
    steps = [shop.work.using(after=dependencies[n % 2], ordered_by=n // 60).step() for n in range(70)]
    workflow = workflow_of(shop.app.start(steps).id)
    shop.exchange(1)
    shop.exchange(1)
    task_id = shop.work.using(ordered_by=1).enqueue().id
    shop.work_off()
    expected_ids = [*(step_id(workflow, 3 + n) for n in range(61, 70, 2)), task_id]
    assert [started_id for started_id in shop.starts if started_id in expected_ids] == expected_ids


@ROUTES
def test_steps_of_a_second_workflow_follow(shop, route):
    for orders in (range(60), range(59, -1, -1)):
        shop.fan_out(route, {}, [{"ordered_by": order} for order in orders])
    shop.work_off()
    while shop.store.open_steps(shop.workflows[1]):
        pass
    shop.work_off()
    shop.finish()


@pytest.mark.parametrize("options", [{"ordered_by": 9}, {"ordered_by": 1, "priority": 9}, {}])
def test_other_tasks_do_not_wait(shop, options):
    shop.fan_out("dependency", {"queue": "unserved"}, [{"ordered_by": 9}] * 40)  # these are not runnable
    shop.fan_out("returned", {}, [{"ordered_by": number // 40, "partition": "large"} for number in range(80)])
    shop.exchange(1)
    shop.exchange(1)
    task_id = shop.enqueue(partition="small", **options)
    shop.exchange(2)
    assert task_id in shop.starts


def test_slice_does_not_wake_a_step_that_a_claim_has_opened(shop):
    shop.fan_out("dependency", {}, [{"ordered_by": number // 40} for number in range(41)])
    nested_id = step_id(shop.workflows[0], 42)
    shop.steps_of[nested_id] = [{"queue": "unserved"}]
    shop.exchange(1)
    shop.enqueue(ordered_by=1)
    while shop.exchange(1):
        pass
    while shop.store.open_steps(shop.workflows[0]):
        pass
    shop.work_off()
    assert shop.starts.count(nested_id) == 1


@pytest.mark.parametrize(
    ("shop", "seed"),
    [("memory", 8), ("memory", 15), ("redis", 8), ("redis", 15), ("postgresql", 15)],
    indirect=["shop"],
)
def test_random_programs(shop, seed):
    chance = random.Random(seed)
    orders = range(chance.choice([3, 30, 200]))
    if seed % 3 == 2:
        shop.age()

    def choose_options(priority):
        limit = chance.choice([None, None, Limit("api", 3)]) if seed % 2 else None
        customer = chance.choice([None, "a", "b"])
        return {"ordered_by": chance.choice(orders), "partition": customer, "priority": priority, "limit": limit}

    for _ in range(120):
        action, priority = chance.random(), chance.choice([0, 0, 0, 5])
        if action < 0.06:
            route = chance.choice(["returned", "dependency"])
            first = chance.choice([{"queue": "other"}, {"priority": 9}, *[choose_options(0)] * (route == "dependency")])
            shop.fan_out(route, first, [choose_options(priority) for _ in range(chance.choice([5, 60, 200]))])
        elif action < 0.3:
            shop.enqueue(**choose_options(priority))
        elif action < 0.36 and shop.workflows:
            shop.store.open_steps(chance.choice(shop.workflows))
        elif action < 0.4 and (ids := [at for at, task in shop.waiting.items() if task.order is not None]):
            task_id = chance.choice(ids)
            if not any(task.waits_for == task_id for task in shop.waiting.values()):
                shop.store.cancel([task_id])
                del shop.waiting[task_id]
        else:
            queues = chance.choice([["q", "other"], ["q"], ["other"]])
            shop.exchange(chance.choice([1, 4, 16]), chance.choice([1, 8, None]), queues, defers=chance.random() < 0.1)
    shop.finish()
