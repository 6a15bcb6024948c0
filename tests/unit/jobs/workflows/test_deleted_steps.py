"""Deleting the record of a step that has succeeded."""

import pytest

from taskmq import TaskNotFound, TaskState
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.web.shop import opened, text


def test_workflow_stays_readable_after_a_step_is_erased(app):
    export = app.task(name="export")(lambda customer: customer)
    workflow = app.start([export.using(tags=[f"customer:{number}"]).step(number) for number in (7, 8)])
    with app.worker():
        assert workflow.result(TIMEOUT) == [7, 8]

    assert app.tasks(tag="customer:7").purge_all() == 1

    assert (workflow.state(), workflow.info().result, workflow.status().result) == (TaskState.SUCCEEDED, None, None)
    with pytest.raises(TaskNotFound, match="step 1 of workflow"):
        workflow.result(TIMEOUT)
    with opened(app) as visitor:
        assert "1 succeeded, 1 missing" in text(visitor.get(f"/workflows/{workflow.id}"))
        assert app.tasks(tag="customer:8").purge_all() == 1
        assert "2 missing" in text(visitor.get(f"/workflows/{workflow.id}"))


def test_dashboard_keeps_a_result_that_a_workflow_needs(app):
    echo = app.task(name="echo")(lambda value: value)
    workflow = app.start(echo.using(queue="later").step(echo.step(7)))
    first_step = app.handle(next(workflow.steps()).id)
    with app.worker(queues=["default"]):
        until(lambda: first_step.state() is TaskState.SUCCEEDED)

    with opened(app) as visitor:
        response = visitor.post("/do/delete_task", task=first_step.id)
        assert (response.status, first_step.result()) == (409, 7)
        assert f"{workflow.id} still needs this step's result" in text(response)

        workflow.cancel()
        assert visitor.post("/do/delete_task", task=first_step.id).status == 303
