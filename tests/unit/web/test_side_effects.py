"""Previews, confirmations and notices name what an action does to workflows, children and other customers."""

import re
from collections import Counter
from types import SimpleNamespace

import pytest

from taskmq import App, Dead, current, failed, outcome
from taskmq.testing import Sandbox
from tests.unit.web.shop import end, finish, forms, opened, text
from tests.unit.web.side_effects import named_counts, states


@pytest.fixture
def shop():
    app, calls, broken = App("memory://"), [], {"pay"}

    @app.task(name="work", queue="parts")
    def work(name):
        if name in broken:
            raise Dead("the bank is closed")
        calls.append(name)

    @app.task(name="refund", queue="parts")
    def refund():
        calls.append("refund")

    @app.task(name="parent", queue="jobs", partition="acme")
    def parent():
        task = current()
        task.results([task.spawn(name, work.message("pay")) for name in ("first", "second")])

    @app.task(name="share", queue="jobs", partition="acme")
    def share():
        return [work.using(partition=customer, delay="1h").step("report") for customer in ("bolt", "cato")]

    with Sandbox(app) as sandbox, opened(app) as visitor:

        def run():
            sandbox.run(raise_errors=False)

        yield SimpleNamespace(**locals())


def submit(shop, page, action, **typed):
    return shop.visitor.post(f"/do/{action}", **dict(forms(page))[f"/do/{action}"] | typed)


def retried_counts(shop, before):
    shop.broken.clear()
    shop.run()
    after = states(shop.app)
    return Counter(queue for task_id, (queue, _, replays) in before.items() if after[task_id][2] > replays)


def start_sale(shop, **options):
    payment = shop.work.using(**options).step("pay")
    sale = shop.app.start(shop.work.using(after=payment).step("ship"), shop.refund.using(after=failed(payment)).step())
    shop.run()
    return sale, next(step for step in sale.steps() if step.state == "FAILED")


@pytest.mark.parametrize("action", ["retry_workflow", "retry_task", "release_head"])
def test_retry_of_a_refunded_sale_asks_first(shop, action):
    sale, payment = start_sale(shop, ordered_by="sale-7")
    urls = {
        "retry_workflow": f"/workflows/{sale.id}",
        "retry_task": f"/tasks/{payment.id}",
        "release_head": "/partitions?queue=parts&code=!sale-7",
    }
    assert "Runs only after a failure of step 1" in text(shop.visitor.get(urls["retry_workflow"]))
    before = states(shop.app)
    confirmation = submit(shop, shop.visitor.get(urls[action]), action)
    assert (confirmation.status, states(shop.app), shop.calls) == (200, before, ["refund"])
    result = shop.visitor.follow(submit(shop, confirmation, action))
    assert retried_counts(shop, before).total() == 2
    for page in (confirmation, result):
        assert ("not undone by a retry: refund." in text(page), named_counts(page).total()) == (True, 1)
    assert shop.calls == ["refund", "pay", "ship"]


def test_retry_of_a_plain_workflow_takes_one_click(shop):
    job = shop.app.start([shop.work.using(partition="acme").step("pay")])
    shop.run()
    assert submit(shop, shop.visitor.get(f"/workflows/{job.id}"), "retry_workflow").status == 303


@pytest.mark.parametrize("pace", ["1", "50"])
@pytest.mark.parametrize(("queue", "count", "other_counts"), [("parts", 6, {"jobs": 3}), ("jobs", 3, {"parts": 6})])
def test_bulk_retry_names_the_parents_and_the_children(shop, queue, count, other_counts, pace):
    shop.app.enqueue_many([shop.parent.message() for _ in range(3)])
    shop.run()
    before, preview = states(shop.app), shop.visitor.get(f"/bulk/retry?queue={queue}")
    result = finish(shop.visitor, submit(shop, preview, "bulk/retry", pace=pace))
    assert retried_counts(shop, before) == {queue: count, **other_counts}
    assert (f"Retry {count} tasks" in text(preview), f"Retried {count} tasks" in text(result)) == (True, True)
    assert named_counts(preview) == named_counts(result) == other_counts


@pytest.mark.parametrize("pace", ["1", "50"])
def test_bulk_retry_counts_tasks_as_the_failures_page_does(shop, pace):
    shop.app.enqueue_many([shop.work.message("pay") for _ in range(3)])
    for _ in range(2):
        shop.app.start([shop.work.step("pay")])
    end(shop.app, "parts", outcome.Dead("failed", "the bank is closed"), 5)
    shop.sandbox.advance(1)  # a workflow fails after its step
    shop.run()
    assert "5 failed tasks are kept" in text(shop.visitor.get("/failures"))
    before, preview = states(shop.app), shop.visitor.get("/bulk/retry?queue=parts")
    result = finish(shop.visitor, submit(shop, preview, "bulk/retry", pace=pace))
    assert ("Retry 5 tasks" in text(preview), "Retried 5 tasks" in text(result)) == (True, True)
    assert retried_counts(shop, before) == {"parts": 7}
    for page in (preview, result):
        assert re.findall(r"with them: [^.]*", text(page)) == ["with them: 2 workflows in queue parts"]


def test_retry_of_selected_children_asks_first(shop):
    shop.parent.enqueue()
    shop.run()
    before, fields = states(shop.app), {f"task_{task.id}": "on" for task in shop.app.tasks(queue="parts")}
    confirmation = shop.visitor.post("/do/selected", do="retry", **fields)
    assert states(shop.app) == before
    result = shop.visitor.follow(submit(shop, confirmation, "selected"))
    assert retried_counts(shop, before) == {"parts": 2, "jobs": 1}
    assert named_counts(confirmation) == named_counts(result) == {"jobs": 1}


@pytest.mark.parametrize(
    ("url", "action"),
    [
        ("/bulk/cancel?code=acme", "bulk/cancel"),
        ("/confirm/cancel_task?task={}", "cancel_task"),
        ("/confirm/cancel_workflow?task={}", "cancel_workflow"),
    ],
)
def test_cancellation_names_the_other_customers(shop, url, action):
    handle = shop.share.enqueue()
    shop.run()
    preview = shop.visitor.get(url.format(handle.id))
    for page in (preview, finish(shop.visitor, submit(shop, preview, action))):
        assert "These include 1 task of customer bolt, 1 task of customer cato." in text(page)
    assert sorted(task.partition for task in shop.app.tasks(state="CANCELLED")) == ["acme", "bolt", "cato"]


@pytest.mark.parametrize(
    ("url", "action"),
    [
        ("/confirm/delete_task?task={}", "delete_task"),
        ("/bulk/delete?queue=parts", "bulk/delete"),
        ("/confirm/delete_queue?queue=parts", "delete_queue"),
    ],
)
def test_deletion_of_a_child_names_its_parent(shop, url, action):
    handle = shop.parent.enqueue()
    shop.run()
    warning = "Cannot be retried after the deletion: 1 parent or workflow in queue jobs."
    preview = shop.visitor.get(url.format(next(iter(shop.app.tasks(queue="parts"))).id))
    result = finish(shop.visitor, submit(shop, preview, action, pace="1"))
    assert (warning in text(preview), warning in text(result) or action == "delete_queue") == (True, True)
    page = shop.visitor.get(f"/tasks/{handle.id}")
    assert (forms(page), f"taskmq task retry {handle.id} --start-over" in text(page)) == ([], True)


def test_preview_says_that_all_its_tasks_are_left_out(shop):
    start_sale(shop)
    page = shop.visitor.get("/bulk/retry?queue=parts&handler=work")
    assert ("All of these tasks are left out" in text(page), b'name="n"' in page.body) == (True, False)
