"""The application whose tasks each release has recorded. This module runs with every release, and with the checkout.

Stored tasks name these handlers, checkpoints and classes, so never rename one.
"""

import threading
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any

import taskmq
from taskmq import App, Dead, Retry, RetryLater, current
from tests.release.earlier.commits import is_at_least

PADDING = "x" * 20_000
"""An argument that is large enough to be stored apart from its task."""
DELAY = 120
"""The delay of tasks in seconds. It outlasts the recording, and has passed when a test opens the data."""
ENCRYPTION_KEY = "k" * 43 + "="
Secret = Annotated[str, getattr(taskmq, "Encrypted", None)]


@dataclass
class Card:
    number: Secret


@dataclass
class Paid:
    amount: int


@dataclass
class Refunded:
    amount: int


class Shop:
    """An app with the handlers that a release supports, and the record of their calls."""

    def __init__(self, app: App, release: str, *, is_recording: bool) -> None:
        self.app, self.release, self.is_recording = app, release, is_recording
        self.ids: dict[str, str] = {}
        """The ids of tasks by name, which are part of the recording."""
        self.calls: defaultdict[str, list[Any]] = defaultdict(list)
        """The calls of this process, by group."""
        self._register_tasks()
        if self.has("1.0"):
            self._register_long_tasks()
        if self.has("1.1"):
            self._register_jobs()
        if self.has("1.2"):
            app.on("dead")(self._report_death)

    def has(self, first_release: str) -> bool:
        """Return whether the recorded release has the features of this one."""
        return is_at_least(self.release, first_release)

    def record(self, group: str, value: Any) -> None:
        self.calls[group].append(value)

    def info(self, name: str) -> Any:
        """Return the record of a named task."""
        return self.app.store.get([self.ids[name]])[0]

    def handle(self, name: str) -> Any:
        return self.app.handle(self.ids[name])

    def is_suspended(self, name: str) -> bool:
        """Return whether a long task waits in the store for the message ``resume``."""
        status = self.handle(name).status()
        return status.state == "RETRYING" and (not self.has("1.1") or status.waiting_for == ["resume"])

    def _hang_until_crash(self, group: str) -> None:
        self.record(group, "begun")
        if self.is_recording:
            threading.Event().wait()

    def _report_death(self, context: Any, _outcome: Any) -> None:
        if context.task_id == self.ids.get("unreported"):
            self._hang_until_crash("dead hook")

    def _register_tasks(self) -> None:
        @self.app.task(name="book")
        def book(group: str, value: Any, padding: str = "") -> Any:
            self.record(group, value)
            return len(padding) or value

        @self.app.task(name="retry", retry=Retry(max_attempts=3, backoff="fixed", base=DELAY, jitter=False))
        def retry() -> None:
            self.record("retry", current().attempt)
            if current().attempt == 1:
                raise ValueError("planned")

        @self.app.task(name="fail")
        def fail(group: str) -> None:
            if self.is_recording:
                raise Dead("out of stock")
            self.record(group, "repaired")

        @self.app.task(name="hang")
        def hang() -> None:
            self._hang_until_crash("crash")

        @self.app.task(name="flaky")
        def flaky() -> int:
            """Succeed in an attempt that the default policy before 2.0 did not have."""
            if current().attempt < 5:
                raise RetryLater(0)
            return current().attempt

        @self.app.task(name="noop")
        def noop(number: int) -> None:
            pass

        self.book, self.retry, self.fail, self.hang, self.flaky, self.noop = book, retry, fail, hang, flaky, noop
        if self.has("3.0"):

            @self.app.task(name="settle")
            def settle(event: Paid | Refunded) -> Paid | Refunded:
                self.record("union", event)
                return event

            self.settle = settle
        if self.has("4.0"):

            @self.app.task(name="meter", queue="budgeted")
            def meter(number: int) -> None:
                self.record("metered", number)
                current().add_cost(60)

            self.meter = meter

    def _register_long_tasks(self) -> None:
        def charge() -> int:
            self.record("long", "charge")
            return 42

        @self.app.task(name="approve")
        def approve() -> list[Any]:
            task = current()
            amount = task.checkpoint("charge", charge)
            return [amount, task.receive("early"), task.receive("resume")]

        @self.app.batch(name="index", size=10, wait=0)
        def index(documents: list[str]) -> None:
            self.record("batch", documents)

        self.approve, self.index = approve, index

    def _register_jobs(self) -> None:
        @self.app.task(name="prepare")
        def prepare(customer: str):
            return self.book.using(after=self.book.step(customer, "pick")).step(customer, "pack")

        @self.app.task(name="order")
        def order(customer: str) -> None:
            task = current()
            task.checkpoint("charge", self.record, customer, "charge")
            task.result(task.spawn("prepare", prepare.message(customer)))
            task.receive("resume")
            task.checkpoint("ship", self.record, customer, "ship")

        @self.app.task(name="parent")
        def parent() -> None:
            task = current()
            task.spawn("child", self.book.using(delay="1d", queue="orphans").message("orphans", "child"))
            task.receive("resume")

        self.order, self.parent = order, parent


def register_encrypted_tasks(shop: Shop, app: App) -> Any:
    """Add handlers that encrypt each kind of value to an app with a key, and return the one to enqueue."""

    def record(name: str) -> Secret:
        shop.record("encrypted", name)
        return f"secret-{name}"

    def ship() -> None:
        record("ship")
        raise ConnectionError(Decimal("1.10"))

    @app.task(name="quote")
    def quote(card: Card) -> Secret:
        record("quote")
        return card.number

    @app.task(name="order")
    def order(card: Card) -> Secret:
        task = current()
        parts = [task.checkpoint("charge", record, "charge")]
        task.emit(Card("secret-event"))
        try:
            task.checkpoint("ship", ship)
        except ConnectionError:
            parts.append(task.checkpoint("refund", record, "refund"))
        if task.cursor("card", type=Card) is None:
            task.advance("card", Card("secret-cursor"))
        parts.append(task.result(task.spawn("quote", quote.message(card))))
        parts += [task.receive("first", type=Card).number, task.receive("post", topic="cards", type=Card).number]
        task.receive("resume")
        return " ".join([*parts, task.cursor("card", type=Card).number, task.checkpoint("mail", record, "mail")])

    return order
