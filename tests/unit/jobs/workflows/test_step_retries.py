"""Retrying a failed step after its workflow has ended."""

import pytest

from taskmq import TaskState, optional
from taskmq.cli.formatters import replay_outcomes
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit
from tests.stores.scenarios.steps import _Shop


@pytest.fixture(params=["memory", "sqlite", "redis"])
def shop(request, tmp_path):
    folder = tmp_path / f"q{abs(hash(tmp_path)):x}"
    folder.mkdir()
    with Kit(STORES[request.param], folder) as kit:
        new_shop = _Shop(kit)
        new_shop.closed = True
        yield new_shop


def test_retried_step_of_a_succeeded_workflow_survives_maintenance(shop):
    workflow = shop.app.start(shop.size.step("a"), optional(shop.pay.step({"order": 7})))
    shop.work()
    assert workflow.state() is TaskState.SUCCEEDED
    shop.closed = False

    assert shop.app.tasks(state="failed").retry_all() == 1
    shop.recover_workflows()

    assert shop.work() == ["pay"]
    assert [step.state for step in workflow.steps()] == [TaskState.SUCCEEDED] * 2


@pytest.mark.parametrize("ending", ["cancel", "deadline"])
def test_failed_steps_of_a_stopped_workflow_are_not_retried(shop, ending):
    steps = [shop.pay.step({"order": 1}), shop.pages.step(1, 2), shop.size.using(delay="1d").step("a")]
    workflow = shop.app.start(steps, deadline="1m" if ending == "deadline" else None)
    shop.pay.enqueue({"order": 3})
    shop.work()
    if ending == "cancel":
        workflow.cancel()
    shop.recover_workflows()
    shop.closed = False
    shop.ran.clear()

    assert shop.app.tasks(state="failed").retry_all() == 1
    shop.work()

    assert shop.ran == [{"order": 3}]
    ((_, _, text),) = replay_outcomes(shop.kit.store, [next(workflow.steps()).id], None)
    assert "workflow that was cancelled or has expired" in text
