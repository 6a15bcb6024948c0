"""An app without settings behaves as the manual describes."""

import pytest

from taskmq import App, Retry, RetryLater
from taskmq.testing import Sandbox


def test_task_outlasts_an_outage_and_passes_on_its_customer():
    app, summaries, is_down = App("memory://"), [], True

    @app.task
    def send_receipt() -> None:
        if is_down:
            raise ConnectionError("the mail server restarts")

    @app.task
    def summarize(text: str) -> None:
        summaries.append(text)

    @app.task(partition=lambda customer: customer)
    def import_all(customer: str) -> None:
        summarize.using(delay="10m").enqueue(customer)

    with app, Sandbox(app) as sandbox:
        receipt = send_receipt.enqueue()
        import_all.enqueue("acme")
        import_all.enqueue("bolt")
        sandbox.run("1m", raise_errors=False)
        is_down = False
        app.customer("acme").pause()
        sandbox.run("1h")
        assert (receipt.state(), summaries) == ("SUCCEEDED", ["bolt"])


def test_policy_keeps_the_defaults_that_it_does_not_name():
    app, is_down = App("memory://"), True

    @app.task(retry=Retry(never=(ValueError,)))
    def send_receipt() -> None:
        if is_down:
            raise ConnectionError("the mail server restarts")

    with app, Sandbox(app) as sandbox:
        receipt = send_receipt.enqueue()
        sandbox.run("1m", raise_errors=False)
        is_down = False
        sandbox.run("1h")
        assert (receipt.state(), receipt.info().max_attempts) == ("SUCCEEDED", 50)
    assert app.task(print, name="print").retry == Retry() == Retry(max_attempts=50, cap="30m")


@pytest.mark.parametrize("route", ["eager", "step", "apply"])
@pytest.mark.parametrize(
    ("settings", "options", "call", "attempts"),
    [
        ({}, {}, {}, 3),
        ({"retry": Retry()}, {}, {}, 3),
        ({}, {"retry": Retry(never=(ValueError,))}, {}, 3),
        ({"retry": Retry(max_attempts=5)}, {}, {}, 5),
        ({}, {"retry": Retry(max_attempts=50)}, {}, 50),
        ({}, {"retry": Retry(max_attempts=1)}, {}, 1),
        ({}, {}, {"retry": Retry(max_attempts=7)}, 7),
    ],
)
def test_task_in_its_caller_gets_three_attempts_unless_a_policy_names_them(route, settings, options, call, attempts):
    mails = []
    with App("memory://", eager=route != "apply", **settings) as app:

        @app.task(**options)
        def welcome(to: str) -> None:
            mails.append(to)
            raise KeyError("e_mail")

        if route == "apply":
            with pytest.raises(KeyError):
                welcome.using(**call).apply("ada")
        else:
            bound = welcome.using(**call)
            assert (bound.enqueue("ada") if route == "eager" else app.start(bound.step("ada"))).state() == "FAILED"
    assert len(mails) == attempts


def test_extra_attempt_adds_to_the_three_in_the_caller():
    calls = []
    with App("memory://", eager=True) as app:

        @app.task
        def poll() -> None:
            calls.append(1)
            raise RetryLater(1, extra_attempt=len(calls) == 1)

        assert (poll.enqueue().state(), len(calls)) == ("FAILED", 4)
