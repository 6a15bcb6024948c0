"""A bulk retry does what its preview says, also if the steps of one job are in different batches."""

import re
from collections import Counter
from types import SimpleNamespace

import pytest

from taskmq import App, Dead, current
from taskmq.testing import Sandbox
from tests.unit.web.shop import forms, opened, text
from tests.unit.web.side_effects import named_counts, states


@pytest.fixture
def shop():
    app, calls, outages = App("memory://"), [], ["bank"]
    slow = app.task(name="slow", queue="jobs")(lambda: None).using(delay=1)  # a workflow fails later than its steps

    @app.task(name="pay", queue="parts")
    def pay():
        if outages:
            raise Dead("the bank is closed")
        calls.append(current().task_id)

    @app.task(name="sell", queue="parts", partition="acme")
    def sell():
        return [pay.step(), pay.using(queue="mail", partition="bolt").step(), slow.step()]

    @app.task(name="nest", queue="parts")
    def nest():
        return [sell.using(queue="jobs").step(), pay.using(queue="mail").step()]

    @app.task(name="wide", queue="parts")
    def wide():
        return [pay.step() for _ in range(3)] + [slow.step()]

    @app.task(name="spawn_sale", queue="parts")
    def spawn_sale():
        current().results([current().spawn("sale", sell.using(queue="jobs").message())])

    @app.task(name="spawn_wide", queue="jobs")
    def spawn_wide():
        current().results([current().spawn("wide", wide.using(queue="jobs").message())])

    with Sandbox(app) as sandbox, opened(app) as visitor:

        def run():
            sandbox.run(5, raise_errors=False)

        yield SimpleNamespace(**locals())


def retry(shop, url, between_batches=lambda: None, **typed):
    """Return the preview, the notice and the number of retried tasks by queue."""
    shop.run()
    shop.outages.clear()
    before = states(shop.app)
    preview = page = shop.visitor.get(url)
    shop.sandbox.advance(1)
    while "/do/bulk/retry" in dict(forms(page)):
        page = shop.visitor.follow(shop.visitor.post("/do/bulk/retry", **dict(forms(page))["/do/bulk/retry"] | typed))
        typed.pop("n", None)
        between_batches()
    shop.run()
    after = states(shop.app)
    return preview, page, Counter(queue for key, (queue, _, replays) in before.items() if after[key][2] > replays)


def counts_of(page):
    return named_counts(page) + Counter(parts=int(re.search(r"Retr(?:y|ied) (\d+) task", text(page))[1]))


@pytest.mark.parametrize(
    ("job", "pace", "has_worker"),
    [
        ("sell", "1", False),
        ("sell", "50", False),
        ("nest", "1", True),
        ("nest", "50", False),
        ("wide", "1", True),
        ("spawn_sale", "1", False),
        ("spawn_wide", "1", True),
    ],
)
def test_job_is_retried_as_its_preview_says(shop, job, pace, has_worker):
    shop.app.enqueue_many([getattr(shop, job).message() for _ in range(2)])
    between_batches = shop.run if has_worker else lambda: None
    preview, notice, retried_counts = retry(shop, "/bulk/retry?queue=parts", between_batches, pace=pace)
    assert {task.state for task in shop.app.tasks()} == {"SUCCEEDED"}
    assert counts_of(preview) == counts_of(notice) == retried_counts
    assert "failed again" not in text(notice)
    assert len(shop.calls) == len(set(shop.calls))


def test_trial_retries_the_steps_in_other_queues(shop):
    shop.app.enqueue_many([shop.sell.message() for _ in range(11)])
    preview, notice, retried_counts = retry(shop, "/bulk/retry?queue=parts", n="first")
    assert counts_of(preview) == counts_of(notice) == retried_counts == {"parts": 22, "mail": 11}


@pytest.mark.parametrize("query", ["queue=parts&handler=pay", "queue=mail"])
def test_selection_without_the_workflow_leaves_its_other_steps(shop, query):
    shop.sell.enqueue()
    retry(shop, f"/bulk/retry?{query}", pace="1")
    assert len(shop.calls) == 1


def test_steps_of_one_workflow_keep_the_pace(shop):
    shop.wide.enqueue()
    shop.run()
    shop.visitor.post("/do/bulk/retry", queue="parts", pace="1")
    assert len(list(shop.app.tasks(state="FAILED"))) == 2


def test_step_that_fails_again_is_not_retried_with_a_later_batch(shop):
    shop.app.enqueue_many([shop.sell.message(), shop.wide.message(), shop.nest.message()])

    def fail_again():
        shop.outages.append("bank")
        shop.run()

    retry(shop, "/bulk/retry?queue=parts", fail_again, pace="1")
    assert {task.replays for task in shop.app.tasks(handler="pay")} == {1}
