"""``why`` and ``doctor`` name the causes of unfair waits, and the settings that would help."""

import time

import pytest

from taskmq import App, Partition, RetryLater
from taskmq._operate.why.explain import reasons
from tests.system.simulation.shop import Shop

pytestmark = pytest.mark.simulated


def _findings(shop: Shop, check: str) -> list[str]:
    return [f"{finding.text}: {finding.fix}" for finding in shop.app.doctor() if finding.check == check]


def _advice(shop: Shop, **options) -> tuple[str, list[str]]:
    """Fill the workers with a slow customer's tasks, and return the explanations for another customer's wait."""
    shop.add("slow", 20, 100, **options)
    with shop.workers(4):
        time.sleep(1)
        task = shop.job.using(partition="quick").enqueue("quick", 0, 0)
        time.sleep(25)
        return shop.app.why(task.id), _findings(shop, "fairness")


@pytest.mark.parametrize("orders", [0, 10])
def test_customer_that_holds_the_workers_is_named(orders: int) -> None:
    explanation, (finding,) = _advice(Shop(share="starts"), orders=orders)
    for text in (explanation, finding):
        assert "customer slow has 4 of 4 running tasks" in text
        assert "taskmq queue configure default --share time" in text


def test_queue_that_shares_time_gets_only_the_advice_of_a_maximum() -> None:
    explanation, (finding,) = _advice(Shop())
    for text in (explanation, finding):
        assert "taskmq customer configure slow --max-running" in text
        assert "--share" not in text


def test_customers_with_their_fair_slots_are_not_named() -> None:
    shop = Shop()
    shop.add("large", 50, 100, partition=Partition("large", 3))
    shop.add("small", 50, 100)
    with shop.workers(4):
        time.sleep(25)
        assert _findings(shop, "fairness") == []


def test_order_whose_handler_is_unknown_is_not_reported_as_a_retry() -> None:
    shop = Shop()
    shop.app.ref("newer").using(partition="acme", ordered_by="order").enqueue()
    with shop.workers(1):
        time.sleep(30)
        assert (len(_findings(shop, "handlers")), _findings(shop, "partitions")) == (1, [])


def test_why_names_the_priority_of_a_started_head() -> None:
    app = App("memory://")

    @app.task
    def job() -> None:
        raise RetryLater(5)

    with app:
        head = job.using(ordered_by="order").enqueue()
        with app.worker(concurrency=1):
            time.sleep(1)
        urgent = job.using(ordered_by="order", priority=9).enqueue()
        time.sleep(10)
        (text,) = [reason.text for reason in reasons(app.store, urgent.info()) if reason.rule == "behind"]
    assert f"behind task {head.id}" in text
    assert "has started before, and competes with its own priority 0" in text


def test_why_says_that_priority_passes_no_partition_of_an_aging_queue() -> None:
    shop = Shop(order="aging", share="starts")
    shop.add("newsletter", 9, 10)
    with shop.workers(1):
        time.sleep(1)
        handle = shop.job.using(partition="reset", priority=9).enqueue("reset", 1, 0)
        assert "its priority counts only within its customer" in shop.app.why(handle.id)


def test_why_names_the_handler_of_other_workers_that_is_ahead() -> None:
    shop, mail_app = Shop(), App("memory://")
    mail_app._store = shop.app.store
    mail = mail_app.task(name="mail")(lambda: None)
    shop.add("acme", 30, 10)
    with shop.workers(1), mail_app.worker(concurrency=1):
        time.sleep(5)
        handle = mail.using(partition="acme").enqueue()
        assert "only other workers know that task's handler job" in shop.app.why(handle.id)


@pytest.mark.parametrize(("declared_maximum", "warning_count"), [(None, 0), (2, 0), (9, 1)])
def test_doctor_names_a_declared_setting_that_the_queue_replaces(
    declared_maximum: int | None, warning_count: int
) -> None:
    shop = Shop(partition_max_running=2)
    shop.add("acme", 9, 10, partition=Partition("acme", max_running=declared_maximum))
    with shop.workers(4):
        time.sleep(5)
        assert sum("partition_max_running replaces it" in text for text in _findings(shop, "fairness")) == warning_count
