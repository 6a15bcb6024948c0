"""A delay that has just passed is zero, and a call whose task would expire before it is due raises."""

from datetime import UTC, datetime, timedelta

import pytest

from taskmq import Defer, InvalidArgument, RetryLater, TaskState, current
from taskmq.testing import Sandbox


def raise_signal(kind, *args, **kwargs):
    raise kind(*args, **kwargs)


def run_order(app, first_call):
    """Run two tasks of one order, of which the first makes this call once. Return the numbers of the runs."""
    runs = []

    @app.task(ordered_by="repository")
    def push(number: int) -> None:
        runs.append(number)
        if len(runs) == 1:
            first_call()

    with Sandbox(app) as sandbox:
        handles = [push.enqueue(number) for number in (1, 2)]
        sandbox.run("1m", raise_errors=False)
        assert [handle.state() for handle in handles] == [TaskState.SUCCEEDED] * 2
    return runs


@pytest.mark.parametrize("delay", [-0.3, timedelta(days=-1)], ids=str)
@pytest.mark.parametrize("kind", [Defer, RetryLater])
def test_negative_delay_of_a_signal_is_zero(app, kind, delay):
    assert kind(delay).delay == 0
    assert run_order(app, lambda: raise_signal(kind, delay)) == [1, 1, 2]


@pytest.mark.parametrize(
    ("kind", "arguments"),
    [(Defer, {"delay": None}), (RetryLater, {"delay": "Wed, 21 Oct"}), (RetryLater, {"delay": 1, "args": "text"})],
)
def test_other_invalid_argument_of_a_signal_is_retried(app, kind, arguments):
    assert run_order(app, lambda: raise_signal(kind, **arguments)) == [1, 1, 2]


def test_negative_sleep_returns_immediately(app):
    assert run_order(app, lambda: current().sleep("reset", -0.3)) == [1, 2]


def test_negative_timeout_of_a_wait_has_passed(app):
    def wait_for_approval():
        with pytest.raises(TimeoutError):
            current().receive("approval", timeout=-0.3)

    assert run_order(app, wait_for_approval) == [1, 2]


def test_call_with_a_negative_delay_is_due(app):
    with Sandbox(app) as sandbox:
        app.task(name="remind")(lambda: None).using(delay=-0.3).enqueue()
        assert sandbox.run() == 1


@pytest.mark.parametrize(
    ("options", "name"),
    [
        ({"delay": "1h"}, "expires"),
        ({"delay": "10m"}, "expires"),
        ({"run_after": timedelta(hours=1)}, "expires"),
        ({"delay": "1h", "expires": None, "deadline": "30m"}, "deadline"),
    ],
)
def test_call_that_would_expire_before_it_is_due_raises_and_stores_nothing(app, options, name):
    notify = app.task(name="notify", expires="10m")(lambda: None)
    if "run_after" in options:
        options = {"run_after": datetime.now(UTC) + options["run_after"]}
    with pytest.raises(InvalidArgument, match=f"notify could never run.*pass {name}=None"):
        notify.using(**options).enqueue()
    assert list(app.tasks()) == []
