"""Deadlines, expiries, retries and hooks that must neither repeat work nor stop an order."""

from contextlib import suppress

import pytest

from taskmq import ConfigError, Dead, Retry, TaskMQError, current, ended, failed
from taskmq.testing import Sandbox

EVERY_TEN_MINUTES = Retry(base="10m", backoff="fixed", jitter=False)


def test_checkpoint_that_has_recovered_uses_no_attempt_and_holds_no_order(app):
    events, errors = [], [ConnectionError("the carrier is down")] * 3

    def get_quote() -> int:
        if errors:
            raise errors.pop()
        return 5

    @app.task(ordered_by="ticket-7", retry=Retry(max_attempts=1))
    def offer() -> None:
        task = current()
        task.using(retry=EVERY_TEN_MINUTES).checkpoint("quote", get_quote)
        task.checkpoint("offer", events.append, "offered")
        task.receive("accepted")

    close = app.task(name="close", ordered_by="ticket-7")(lambda: events.append("closed"))
    with Sandbox(app) as sandbox:
        offer.using(deadline="1h").enqueue()
        close.enqueue()
        sandbox.run("2h")
    assert events == ["offered", "closed"]


def test_checkpoint_whose_failure_was_caught_holds_no_order(app):
    events = []

    def book_carrier() -> None:
        raise ConnectionError("the carrier is down")

    @app.task(ordered_by="parcel-7")
    def book() -> None:
        task = current()
        with suppress(ConnectionError):
            task.using(retry=Retry(max_attempts=2, base="10m", jitter=False)).checkpoint("book", book_carrier)
        task.checkpoint("offer", events.append, "offered a pickup")
        task.receive("picked up")

    close = app.task(name="close", ordered_by="parcel-7")(lambda: events.append("closed"))
    with Sandbox(app) as sandbox:
        book.using(deadline="1h").enqueue()
        close.enqueue()
        sandbox.run("2h")
    assert events == ["offered a pickup", "closed"]


def test_task_by_name_is_late_unless_its_sender_has_removed_the_expiry(app):
    sent_texts = []
    app.task(name="send", expires="10m")(lambda text: sent_texts.append(text))
    with Sandbox(app) as sandbox:
        app.ref("send").enqueue("login code")
        app.ref("send", expires=None).enqueue("welcome")
        app.ref("send", expires="2h").enqueue("receipt")
        sandbox.advance("1h")
        sandbox.run()
        app.dead_letters("default").replay_all()
        sandbox.run()
    assert sent_texts == ["welcome", "receipt"]


def test_plain_call_in_a_hook_is_erased_with_the_customer(app):
    mails = []
    apologize = app.task(name="apologize")(lambda address: mails.append(address))

    @app.task(partition=lambda customer: customer)
    def export(customer: str) -> None:
        raise Dead(f"{customer}@example.org")

    @app.on("dead")
    def report(context, outcome) -> None:
        apologize.using(delay="1h").enqueue(outcome.reason)

    with Sandbox(app) as sandbox:
        app.enqueue_many(map(export.message, ("acme", "bolt")))
        sandbox.run("1m", raise_errors=False)
        app.customer("acme").erase()
        sandbox.run("2h")
    assert mails == ["bolt@example.org"]


class Actions:
    """A handler that records its action, and fails for the actions in ``failing``."""

    def __init__(self, app, failing):
        self.events, self.failing = [], {failing}
        self.task = app.task(name="act", retry=EVERY_TEN_MINUTES)(self._act)

    def _act(self, action: str) -> None:
        if action in self.failing:
            raise ConnectionError("the service is down")
        self.events.append(action)

    def step(self, action, after=()):
        return self.task.using(after=after).step(action)

    def retry_after_outage(self, app, sandbox):
        sandbox.run("3h", raise_errors=False)
        self.failing.clear()
        app.dead_letters("default").replay_all()
        sandbox.run("1h")


def test_bulk_retry_announces_no_sale_that_has_expired(app):
    actions = Actions(app, failing="announce")
    app.on("aborted")(lambda task: actions.events.append("give back"))
    with Sandbox(app) as sandbox:
        app.start(actions.step("announce", after=actions.step("reserve")), deadline="1h")
        actions.retry_after_outage(app, sandbox)
    assert set(actions.events) == {"reserve", "give back"}


def test_bulk_retry_runs_no_migration_after_its_window(app):
    actions = Actions(app, failing="migrate")
    with Sandbox(app) as sandbox:
        migration = actions.step("migrate", after=actions.step("lock"))
        with suppress(TaskMQError):  # rejecting the workflow is safe too
            app.start(migration, actions.step("unlock", after=ended(migration)), deadline="1h")
        actions.retry_after_outage(app, sandbox)
    assert "migrate" not in actions.events


def test_workflow_with_a_slow_refund_is_rejected_or_refunds(app):
    actions = Actions(app, failing="ship")

    @app.task
    def refund() -> None:
        current().sleep("bank", "15m")
        actions.events.append("refund")

    with Sandbox(app) as sandbox:
        shipping = actions.step("ship", after=actions.step("charge"))
        with suppress(TaskMQError):
            app.start(shipping, refund.using(after=failed(shipping)).step(), deadline="30m")
        sandbox.run("3h", raise_errors=False)
    assert actions.events in ([], ["charge", "refund"])


@pytest.mark.parametrize("retried_class", [Exception, TaskMQError, ConfigError, ValueError])
def test_broad_retry_policy_repeats_no_error_of_use(app, retried_class):
    mails = []

    @app.task
    def charge(cents: int) -> None:
        raise Dead("declined")

    mistakes = {
        "wait": lambda: charge.enqueue(5).result(),
        "argument": lambda: charge.enqueue("five"),
        "child": lambda: current().result(current().spawn("charge", charge.message(5))),
    }

    @app.task(retry=Retry(max_attempts=5, on=(ConnectionError, retried_class)))
    def sell(mistake: str) -> None:
        mails.append((mistake, current().attempt))
        mistakes[mistake]()

    with Sandbox(app) as sandbox:
        app.enqueue_many(map(sell.message, mistakes))
        sandbox.run("1h", raise_errors=False)
    assert set(mails) == {(mistake, 1) for mistake in mistakes}
