"""A failure in a further argument of ``app.start`` makes the workflow fail (model.md §13)."""

import pytest

from taskmq import App, Dead, TaskState, failed, optional
from taskmq.testing import Sandbox


class Sale:
    def __init__(self, app):
        self.app, self.sent, self.is_broken = app, [], True
        self.ship = app.task(name="ship")(lambda: "shipped")
        self.render = app.task(name="render")(lambda: self._render())
        self.send = app.task(name="send")(lambda text: self.sent.append(text) or text)
        self.sandbox = Sandbox(app)

    def _render(self):
        if self.is_broken:
            raise Dead("the template is missing")
        return "invoice"

    def run(self):
        self.sandbox.run("3h", raise_errors=False)


@pytest.fixture
def sale():
    with App("memory://") as app:
        sale = Sale(app)
        with sale.sandbox:
            yield sale


@pytest.mark.parametrize("retried", ["workflow", "step"])
def test_blocked_branch_fails_the_workflow_until_a_retry(sale, retried):
    workflow = sale.app.start(sale.ship.step(), [sale.send.step(sale.render.step())])
    sale.run()
    root = workflow.info()
    assert (root.state, root.replays) == (TaskState.FAILED, 0)
    assert root.error == "render ended FAILED: the template is missing"
    sale.is_broken = False
    (step,) = sale.app.tasks(handler="render")
    assert sale.app.handle(workflow.id if retried == "workflow" else step.id).retry()
    sale.run()
    assert (workflow.result(), sale.sent) == ("shipped", ["invoice"])


def test_cancelling_the_blocked_branch_does_not_make_the_workflow_succeed(sale):
    workflow = sale.app.start(sale.ship.step(), sale.send.step(sale.send.step(sale.render.step())))
    sale.run()
    workflow.cancel()
    sale.run()
    assert (workflow.state(), workflow.retry()) == (TaskState.FAILED, False)


def test_optional_handled_and_skipped_branches_do_not_count(sale):
    shipping = sale.ship.step()
    workflow = sale.app.start(
        shipping,
        optional(sale.send.step(sale.render.step())),
        sale.send.using(after=failed(sale.render.step())).step("alarm"),
        sale.send.step(sale.send.using(after=failed(shipping)).step("refund")),
    )
    sale.run()
    assert (workflow.result(), sale.sent) == ("shipped", ["alarm"])


def test_branches_are_not_content_for_a_key(sale):
    first = sale.app.start(sale.ship.step(), optional(sale.render.step()), key="sale")
    assert sale.app.start(sale.ship.step(), sale.render.step(), key="sale").id == first.id
