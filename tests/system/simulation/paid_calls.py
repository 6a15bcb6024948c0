"""Handlers that call a paid model, a meter outside taskmq, and an operator who changes plans and adds credits.

Each shape of handler has its own customer and its own limit key. ``promises/costs.py`` has the checks.
"""

import time
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from random import Random
from typing import NamedTuple

from taskmq import App, Budget, Defer, Limit, Retry, TaskState, current
from tests.system.simulation.application import FAMILY_QUEUE
from tests.system.simulation.history import History
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

ESTIMATE, CREDIT, LARGE_AMOUNT = 1500, 700, 1_000_000
TASKS_PER_SHAPE, PLAN_CHANGES, TIMEOUT = 2, 12, 400
RETRY = Retry(max_attempts=50, backoff="fixed", base=0.5)


class Bill(NamedTuple):
    """What taskmq has counted for one shape, after all its tasks have succeeded."""

    customer_paid: int
    key_paid: int
    reserved: int


class Model:
    """The provider, which records each call of the running task's customer."""

    def __init__(self, history: History) -> None:
        self._history = history

    def call(self, tokens: int) -> int:
        time.sleep(0.7)
        self._history.observe("paid call", str(current().customer), tokens)
        return tokens

    def ask(self, tokens: int) -> None:
        current().add_cost(self.call(tokens))

    def is_early_visit(self, count: int) -> bool:
        """Return whether the running task has come here at most this often."""
        self._history.observe("visit", current().task_id)
        return len(self._history.observed("visit", current().task_id)) <= count


def turns(model: Model) -> None:
    for number in range(6):
        current().checkpoint(f"turn-{number}", model.ask, 300)
        if number == 2:
            current().sleep("approval", 2)


def approval(model: Model) -> None:
    current().checkpoint("mail", int)
    current().sleep("approval", 2)
    current().checkpoint("answer", model.ask, 400)


def throttled(model: Model) -> None:
    def complete() -> None:
        if model.is_early_visit(2):
            raise Defer(0.5, limit=True)
        model.ask(1200)

    current().checkpoint("answer", complete)


def late_report(model: Model) -> None:
    current().add_cost(current().checkpoint("answer", model.call, 1200))
    current().checkpoint("save", time.sleep, 1)
    if model.is_early_visit(2):
        raise ConnectionError("the CRM is down")


def pages(model: Model) -> None:
    for page in range(current().cursor("page", default=0), 6):
        model.ask(50)
        current().advance("page", page + 1)
        if page == 2:
            raise Defer(0.5)


def unparsable(model: Model) -> None:
    def complete() -> None:
        tokens = model.call(ESTIMATE)
        if model.is_early_visit(2):
            raise ValueError("the answer is not JSON")
        current().add_cost(tokens)

    current().using(retry=RETRY).checkpoint("answer", complete)


def slow(model: Model) -> None:
    time.sleep(6)  # longer than the grace period of a deployment
    model.ask(900)


SHAPES: dict[str, Callable[[Model], None]] = {
    shape.__name__: shape for shape in (turns, approval, throttled, late_report, pages, unparsable, slow)
}
EXACT_SHAPES = ("turns", "approval", "throttled")
"""The shapes that report each call inside its checkpoint."""


def add_handlers(app: App, run: Run) -> None:
    @app.task(name="use_model", queue=FAMILY_QUEUE, retry=RETRY)
    def use_model(shape: str) -> None:
        SHAPES[shape](Model(run.history))


def produce(run: Run, app: App) -> None:
    history, random = run.history, Random(f"plans {run.scenario.seed}")
    since = datetime.fromtimestamp(time.time(), UTC) - timedelta(hours=1)
    large_plans = [Budget(LARGE_AMOUNT, 86_400), Budget(LARGE_AMOUNT, "month", since), None]
    plans = [*large_plans, Budget(1000, 86_400), Budget(1000, "month", since)]
    persist("plans", partial(app.queue(FAMILY_QUEUE).configure, partition_budget=Budget(2000, "month", since)))
    task_ids = {shape: _enqueue(app, shape, random) for shape in SHAPES}
    customers = {shape: app.customer(shape, queue=FAMILY_QUEUE) for shape in SHAPES}
    credit_keys: dict[str, set[str]] = {shape: set() for shape in SHAPES}
    for _ in range(PLAN_CHANGES):
        time.sleep(random.uniform(0, 3))
        shape, key = random.choice(list(SHAPES)), f"payment-{random.randrange(2)}"
        change = random.choice(("plan", "plan", "credit", "credit", "reset"))
        history.observe("plan changed", shape, change)
        if change == "credit":
            credit_keys[shape].add(key)
            persist("plans", partial(customers[shape].add_credit, CREDIT, key=key))
        elif change == "plan":
            persist("plans", partial(customers[shape].configure, budget=random.choice(plans)))
        else:
            persist("plans", customers[shape].reset)
    for customer in customers.values():
        persist("plans", partial(customer.configure, budget=random.choice(large_plans)))
    deadline = history.now + TIMEOUT
    for shape, ids in task_ids.items():
        while not all(state.terminal for state in _states(run, ids)) and history.now < deadline:
            time.sleep(1)
        history.observe("paid tasks", shape, _states(run, ids))
        if set(_states(run, ids)) == {TaskState.SUCCEEDED}:
            history.observe("bill", shape, _read_bill(run.inspector, shape, CREDIT * len(credit_keys[shape])))


def _enqueue(app: App, shape: str, random: Random) -> list[str]:
    limit = Limit(shape, budget=Budget(LARGE_AMOUNT, 86_400), cost=ESTIMATE)
    task = app.handlers["use_model"].using(partition=shape, limit=limit)
    if random.random() < 0.3:
        task = task.using(ordered_by=f"chat of {shape}")
    messages = [task.message(shape) for _ in range(TASKS_PER_SHAPE)]
    return [handle.id for handle in persist("plans", partial(app.enqueue_many, messages))]


def _states(run: Run, task_ids: list[str]) -> list[TaskState]:
    return [task.state for task in map(run.read_record, task_ids) if task is not None]


def _read_bill(app: App, shape: str, bought_credit: int) -> Bill:
    (usage,), key = app.customer(shape, queue=FAMILY_QUEUE).info(), app.limit(shape).info()
    return Bill(usage.spent + bought_credit - usage.credit, 0 if key is None else key.spent, usage.reserved)
