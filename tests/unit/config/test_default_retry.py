"""The app's default retry policy, and ending many backoffs with ``taskmq task run``."""

import random

import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, Retry
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.cli.main import cli
from taskmq.outcome import Retry as RetryOutcome
from taskmq.testing import Sandbox

HOUR = 3_600_000_000


@pytest.mark.parametrize(
    ("settings", "attempts"),
    [
        ({}, 50),
        ({"retry": Retry()}, 50),
        ({"retry": Retry(max_attempts=7)}, 7),
    ],
)
def test_default_applies_to_handlers_and_references_without_a_policy(settings, attempts):
    with App("memory://", **settings) as app:
        plain, batch = app.task(name="plain")(lambda: None), app.batch(name="batch", size=2)(lambda items: None)
        explicit = app.task(name="explicit", retry=Retry(max_attempts=2))(lambda: None)
        messages = [plain.message(), batch.message(1), app.ref("other").message(), explicit.message()]
        messages.append(app.ref("other", retry=Retry(max_attempts=4)).message())
    assert [message.max_attempts for message in messages] == [attempts, attempts, attempts, 2, 4]


def test_worker_applies_the_delays_and_exceptions_of_the_default():
    app = App(
        "memory://", retry=Retry(max_attempts=9, backoff="fixed", base="1h", cap="1h", jitter=False, never=(KeyError,))
    )
    errors = [KeyError(), OSError()]

    @app.task
    def send() -> None:
        raise errors.pop()

    with app, Sandbox(app) as sandbox:
        handle = send.enqueue()
        sandbox.run("59m", raise_errors=False)
        assert handle.state() == "RETRYING"
        sandbox.run("2m", raise_errors=False)
        assert (handle.state(), errors) == ("FAILED", [])


def test_default_outlasts_an_outage_of_six_hours():
    with App("memory://") as app:
        retry, rng = app.task(name="send")(lambda: None).retry, random.Random(0)
    lifetimes = [sum(retry.delay(attempt, rng) for attempt in range(1, retry.max_attempts)) for _ in range(300)]
    assert 6 * HOUR < min(lifetimes) < 10 * HOUR < max(lifetimes)


def test_value_that_is_no_policy_is_rejected():
    with pytest.raises(ConfigError, match="retry 5 is not a Retry"):
        App("memory://", retry=5)


def test_run_command_ends_the_backoffs_that_match_its_filters(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"

    def run(*arguments):
        result = CliRunner().invoke(cli, ["task", "run", *arguments, "--url", url])
        return result.exit_code == 0, result.stdout

    with App(url) as app:
        for order, customer in enumerate(("acme", "acme", "bolt")):
            app.ref("send", partition=customer, ordered_by=order).enqueue()
        reminder = app.ref("send", partition="acme", delay="30d").enqueue()
        request = Claim(queues=["default"], limit=9, worker="w")
        deliveries = app.store.claim(request).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, RetryOutcome(HOUR), 0) for delivery in deliveries]))
        for arguments in ([], [reminder.id, "--queue", "default"], ["--state", "failed"], ["--partition", "a*"]):
            assert run(*arguments) == (False, "")
        assert run("--partition", "acme") == (True, "2 tasks are due now\n")
        assert [delivery.partition for delivery in app.store.claim(request).deliveries] == ["!0", "!1"]
        assert run("--state", "scheduled", "--json")[1].replace(" ", "") == '{"due":1}\n'
