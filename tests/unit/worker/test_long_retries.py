"""The ten-hour default policy: what is reported early, what ends early, and what must keep all its attempts."""

import logging

import pytest

from taskmq import App, Dead, Debounce, InvalidArgument, Limit, QueueConfig, Retry, current, failed
from taskmq._jobs.workflows import deadlines as workflow_deadlines
from taskmq.testing import Sandbox

HOUR = 3_600_000_000


def make_app(**settings):
    return App("memory://", **settings)


def fail():
    raise ValueError("private text")


def test_long_task_keeps_its_attempts_after_a_stored_timeout():
    app, payments = make_app(), set()

    @app.task(name="fulfil")
    def fulfil(sale):
        try:
            current().receive("paid", timeout="10m")
        except TimeoutError:
            if sale not in payments:
                raise
        return "shipped"

    with Sandbox(app) as sandbox:
        handle = fulfil.enqueue(7)
        sandbox.run("30m", raise_errors=False)
        payments.add(7)
        sandbox.run("2h", raise_errors=False)
        assert handle.result(0) == "shipped"


@pytest.mark.parametrize("policy", [{}, {"retry": Retry(never=(KeyError,))}])
def test_an_outage_is_reported_once_and_without_its_message(caplog, policy):
    app = make_app()
    broken = app.task(name="broken", **policy)(fail)
    with Sandbox(app) as sandbox:
        app.enqueue_many([broken.message() for _ in range(20)])
        sandbox.run("10s", raise_errors=False)
        (finding,) = [finding for finding in app.doctor() if finding.check == "failing"]
    assert "broken keeps failing with ValueError: at least 20 tasks" in finding.text
    assert sum(record.levelno == logging.ERROR for record in caplog.records) == 1


@pytest.mark.parametrize("overlap", ["skip", "queue"])
@pytest.mark.parametrize("on_dead", ["hold", "continue"])
def test_a_failing_run_is_superseded_by_the_next(overlap, on_dead, caplog):
    app, ticks = make_app(queues={"default": QueueConfig(on_dead=on_dead)}), {}

    @app.every("5m", overlap=overlap)
    def load():
        if ticks.setdefault(current().tick, len(ticks)) == 0:
            fail()

    with Sandbox(app) as sandbox:
        sandbox.run("6h", raise_errors=False)
        assert [task.reason for task in app.tasks(state="failed")] == ["superseded"]
    assert len(ticks) == 72
    assert policy_warnings(caplog) == []


def test_a_nightly_run_still_outlasts_an_outage():
    app, starts = make_app(), []

    @app.every("1d")
    def load():
        starts.append(app.store.now())
        if starts[-1] < starts[0] + 5 * HOUR:
            fail()

    with Sandbox(app) as sandbox:
        sandbox.run("2d", raise_errors=False)
        assert len(starts) > 10
        assert not list(app.tasks(state="failed"))


@pytest.mark.parametrize(
    ("settings", "state"),
    [
        ({}, "FAILED"),
        ({"retry": Retry(until_superseded=False)}, "SUCCEEDED"),
        ({"queues": {"default": QueueConfig(on_dead="continue")}}, "FAILED"),
    ],
)
def test_only_an_outdated_call_is_superseded(settings, state):
    app, outage = make_app(**settings), [True]
    index = app.task(name="index", debounce=Debounce("7", wait="5s"))(lambda: outage and fail())
    with Sandbox(app) as sandbox:
        first = index.enqueue()
        sandbox.run("1m", raise_errors=False)
        last = index.enqueue()
        sandbox.run("3h", raise_errors=False)
        outage.clear()
        sandbox.run("1h")
        assert (first.state(), last.state()) == (state, "SUCCEEDED")


def test_a_task_that_must_hold_its_own_order_is_not_superseded():
    app = make_app(queues={"default": QueueConfig(on_dead="hold")})
    index = app.task(name="index", debounce=Debounce("7", wait="5s"), ordered_by="account")(fail)
    with Sandbox(app) as sandbox:
        first = index.enqueue()
        sandbox.run("1m", raise_errors=False)
        last = index.enqueue()
        sandbox.run("1h", raise_errors=False)
        assert (first.state(), last.info().attempt) == ("RETRYING", 0)


def test_until_superseded_is_validated():
    with pytest.raises(InvalidArgument, match="until_superseded must be True or False"):
        Retry(until_superseded="no")


def test_policy_of_a_call_never_gives_way():
    app = make_app()
    index = app.task(name="index", debounce=Debounce("7", wait="5s"))(fail).using(retry=Retry())
    with Sandbox(app) as sandbox:
        first = index.enqueue()
        sandbox.run("1m", raise_errors=False)
        index.enqueue()
        sandbox.run("1h", raise_errors=False)
        assert first.state() == "RETRYING"


def test_reports_are_bounded_if_each_error_has_its_own_class(caplog):
    app = make_app()

    @app.task
    def broken(number: int):
        raise type(f"Error{number}", (Exception,), {})

    with Sandbox(app) as sandbox:
        app.enqueue_many([broken.message(number) for number in range(110)])
        sandbox.run("4s", raise_errors=False)
    assert sum(record.levelno == logging.ERROR for record in caplog.records) == 100


def policy_warnings(caplog):
    return [message for message in caplog.messages if "has the default policy" in message]


@pytest.mark.parametrize(
    ("options", "expected_text"),
    [
        ({"limit": Limit("geocoder", rate="100/d")}, "rate or budget"),
        ({"deadline": "1h"}, "reaches its deadline"),
    ],
)
@pytest.mark.parametrize("policy", [{}, {"retry": Retry(max_attempts=50)}], ids=["default", "chosen"])
def test_side_effect_of_the_default_policy_is_logged_once(caplog, policy, options, expected_text):
    app = make_app()
    broken = app.task(name="broken", **policy)(fail).using(**options)
    with Sandbox(app) as sandbox:
        app.enqueue_many([broken.message(), broken.message()])
        sandbox.run("1m", raise_errors=False)
    assert [expected_text in text for text in policy_warnings(caplog)] == ([] if policy else [True])


def test_task_that_reads_a_failure_again_is_logged(caplog):
    app = make_app()

    @app.task
    def part(depth: int):
        if not depth:
            raise Dead("the file is gone")
        return part.enqueue(depth - 1).result(timeout=1)

    with Sandbox(app) as sandbox:
        part.enqueue(1)
        sandbox.run("1m", raise_errors=False)
    (text,) = policy_warnings(caplog)
    assert "failure of the task that it waits for" in text


def test_eager_app_reports_only_final_failures(caplog):
    broken = make_app(eager=True).task(name="broken")(fail)
    broken.enqueue()
    broken.enqueue()
    assert policy_warnings(caplog) == []
    assert sum(record.levelno == logging.ERROR for record in caplog.records) == 2


@pytest.mark.parametrize("is_returned", [False, True])
@pytest.mark.parametrize("options", [{}, {"retry": Retry(max_attempts=3)}, {"deadline": "10m"}])
def test_workflow_that_would_expire_before_its_refund_is_reported(caplog, options, is_returned):
    workflow_deadlines._warn_once.cache_clear()
    app, refunds = make_app(), []
    ship, refund = app.task(name="ship")(fail), app.task(name="refund")(lambda: refunds.append(True))

    @app.task
    def sell():
        shipped = ship.using(**options).step()
        return [shipped, refund.using(after=failed(shipped)).step()]

    with Sandbox(app) as sandbox:
        if not (options or is_returned):
            with pytest.raises(InvalidArgument, match=r"the step refund runs after failed\(ship\)"):
                app.start(sell(), deadline="1h")
            assert not list(app.tasks())
            return
        for _ in range(2):
            sell.using(deadline="1h").enqueue() if is_returned else app.start(sell(), deadline="1h")
        sandbox.run("2h", raise_errors=False)
    assert (caplog.text.count("the step refund runs after failed(ship)"), len(refunds)) == (
        (0, 2) if options else (1, 0)
    )
