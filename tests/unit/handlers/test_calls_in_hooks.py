"""In a hook, a call that cannot inherit the task's customer has none."""

import pytest

from taskmq import Dead, Debounce, InvalidArgument
from taskmq.testing import Sandbox

OPTIONS = {"debounce": {"debounce": Debounce("alert", wait="1m")}, "started": {"key": "alert", "key_until": "started"}}


@pytest.mark.parametrize(
    ("event", "option", "is_async"),
    [
        ("dead", "debounce", False),
        ("dead", "started", True),
        ("after_run", "debounce", True),
        ("before_run", "started", False),
    ],
)
def test_call_in_a_hook_has_no_customer_and_still_raises_in_the_handler(app, event, option, is_async):
    alert = app.task(name="alert", **OPTIONS[option])(lambda: None)

    @app.task(name="export", partition="acme")
    def export() -> None:
        with pytest.raises(InvalidArgument, match="cannot inherit the customer 'acme'"):
            alert.enqueue()
        raise Dead("the disk is full")

    def report(context, *_):
        if context.handler == "export":
            alert.enqueue()

    async def report_later(context, *_):
        if context.handler == "export":
            await alert.aenqueue()

    app.on(event)(report_later if is_async else report)
    with Sandbox(app) as sandbox:
        handle = export.enqueue()
        sandbox.run("5m", raise_errors=False)
        assert handle.info().reason == "the disk is full"
        assert [(task.state, task._customer) for task in app.tasks(handler="alert")] == [("SUCCEEDED", None)]
