"""A schedule's runs select open work while customers fail, spend their budgets or are paused (model.md §12).

The checks read only the application's own table of effects, and no state of a task.
"""

import random
import time
from collections import Counter

import pytest

from taskmq import App, Budget, QueueConfig, Retry, current

pytestmark = pytest.mark.simulated

INTERVAL, ROUND_COUNT = 10, 9
"""The seconds between two runs, and the number of runs during which items arrive."""
RECOVERY_TIME = 12 * INTERVAL
HEALTHY, FAILING, SPENDING, PAUSED = "bolt", "acme", "dune", "crest"
BUDGET = 100


class Billing:
    """An app whose scheduled run hands each unpaid invoice to a task, by one kind of ``link``."""

    def __init__(self, url, link):
        self.app = app = App(url, queues={"billing": QueueConfig(partition_budget=Budget(BUDGET, 3 * INTERVAL))})
        self.invoices, self.charges, self.failing_customers = [], Counter(), set()
        self.failure_count, self.charged_at = 0, {}
        retry = Retry(backoff="fixed", base=INTERVAL / 4, max_attempts=1000)
        options = {"queue": "billing", "partition": lambda customer, **_: customer, "retry": retry}
        charge = app.task(name="charge", **options)(self._charge)
        prepare = app.task(name="prepare", **options)(lambda customer, number: number)

        @app.every(INTERVAL, name="collect")
        def collect():
            task = current()
            unpaid = task.checkpoint("select", self._select_unpaid)
            if link == "steps":
                return [charge.step(*invoice) for invoice in unpaid]
            if link == "chains":
                return [charge.step(customer, prepare.step(customer, number)) for customer, number in unpaid]
            if link == "children":
                return task.results([task.spawn(str(invoice), charge.message(*invoice)) for invoice in unpaid])
            for customer, number in unpaid:
                charge.using(key=f"{customer}:{number}").enqueue(customer, number)
            return None

    def _select_unpaid(self):
        return [invoice for invoice in self.invoices if invoice not in self.charges]

    def _charge(self, customer, number):
        time.sleep(0.2)
        if customer in self.failing_customers:
            self.failure_count += 1
            raise ConnectionError("the bank is down")
        self.charges[customer, number] += 1
        self.charged_at[customer, number] = time.monotonic()
        current().report_cost(BUDGET if customer == SPENDING else 0)

    def run(self, choices, *, pauses):
        """Add invoices during an outage of several runs, and wait for the recovery. Return each one's arrival time."""
        first_round = choices.randrange(2)
        last_round, arrived_at = first_round + choices.randint(4, 6), {}
        spending_rounds = choices.sample(range(ROUND_COUNT), 2)
        with self.app, self.app.worker(concurrency=2, idle_poll=2):
            for number in range(ROUND_COUNT):
                if number == first_round:
                    self.failing_customers.add(FAILING)
                    if pauses:
                        self.app.customer(PAUSED).pause()
                elif number == last_round:
                    self.failing_customers.clear()
                    self.app.customer(PAUSED).resume()
                customers = [HEALTHY, FAILING, PAUSED, *[SPENDING] * (number in spending_rounds)]
                for customer in choices.sample(customers, len(customers)):
                    self.invoices.append((customer, number))
                    arrived_at[customer, number] = time.monotonic()
                time.sleep(INTERVAL)
            deadline = time.monotonic() + RECOVERY_TIME
            while len(self.charges) < len(self.invoices) and time.monotonic() < deadline:
                time.sleep(INTERVAL)
            time.sleep(2 * INTERVAL)  # a repeated charge would come now
        assert self.failure_count > 3
        return arrived_at


@pytest.mark.parametrize(("link", "seed"), [("steps", 0), ("chains", 1), ("children", 2)])
def test_each_item_of_a_run_has_its_effect_once(link, seed):
    billing = Billing("memory://", link)
    billing.run(random.Random(seed), pauses=False)
    assert billing.charges == Counter(billing.invoices)


@pytest.mark.parametrize("seed", [0, 1])
def test_independent_tasks_with_keys_repeat_nothing_and_cost_no_customer_a_run(seed):
    billing = Billing("memory://", "keys")
    arrived_at = billing.run(random.Random(seed), pauses=True)
    assert billing.charges == Counter(billing.invoices)
    waits = [billing.charged_at[invoice] - arrived_at[invoice] for invoice in arrived_at if invoice[0] == HEALTHY]
    assert max(waits) < 1.5 * INTERVAL
