"""The workloads ``checkpoints`` and ``credits``: their handlers, their producer's part and their checks.

Their events are ``long`` lines, whose ``kind`` is one of:

========= =============================================================================================================
enqueued  the store acknowledged the checkpointed task ``ref``       sent      it acknowledged the task's message
step      the function of a ``step`` began, in an ``epoch``          stored    ``checkpoint`` returned its ``value``
finished  the handler reached its end, with or without a ``message``
ledger    at the end of the run: the refs of all credits that are ``booked``, once for each row
========= =============================================================================================================
"""

import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing
from functools import partial
from typing import Any

from tests.system.torture.history import Event, Journal
lazy from taskmq import App, Retry

STEPS = 4
WORK = 0.02
PAUSE = 0.05
MESSAGE_TIMEOUT = 3.0
"""Seconds after which a task continues without its message, whose producer may have been killed."""
CREDIT = "credit"
"""The prefix of the refs of credits."""


def add_handlers(app: App, url: str, journal: Journal, retry: Retry, *, with_credits: bool) -> None:
    """Register the handlers of both workloads."""
    from taskmq import current

    def run_step(ref: str, step: int) -> int:
        journal.tell("long", kind="step", ref=ref, step=step, epoch=current().epoch)
        time.sleep(WORK)
        return current().epoch

    @app.task(name="work.long", queue="plain", retry=retry)
    def checkpointed(ref: str) -> None:
        task = current()
        for step in range(STEPS):
            value = task.checkpoint(f"step-{step}", run_step, ref, step)
            journal.tell("long", kind="stored", ref=ref, step=step, epoch=task.epoch, value=value)
            if step == 1:
                task.sleep("pause", PAUSE)
        try:
            message = task.receive("go", timeout=MESSAGE_TIMEOUT)
        except TimeoutError:
            message = None
        journal.tell("long", kind="finished", ref=ref, message=message)

    if with_credits:
        app.task(name="work.credit", queue="plain", retry=retry)(_credit_handler(url, journal))


def _credit_handler(url: str, journal: Journal) -> Callable[[str], None]:
    from sqlalchemy import text

    from taskmq import current
    from taskmq._server.database.engine import Database

    database = Database(url)

    def credit(ref: str) -> None:
        task = current()
        attempt_fields: dict[str, Any] = {
            "ref": ref,
            "task": task.task_id,
            "attempt": task.attempt,
            "epoch": task.epoch,
        }
        journal.tell("start", **attempt_fields)
        time.sleep(WORK)
        journal.tell("end", **attempt_fields)  # a task that is killed after its commit never reports an end
        try:
            with database.write() as connection:
                connection.execute(text("INSERT INTO torture_credits VALUES (:ref)"), {"ref": ref})
                task.complete(connection)
                time.sleep(WORK / 4)
        except Exception:
            journal.tell("raised", **attempt_fields)
            raise
        time.sleep(WORK)

    return credit


def create_ledger(url: str) -> None:
    """Create the table of credits. It has no unique key, so only ``complete`` prevents a second row."""
    execute(url, "CREATE TABLE torture_credits (ref varchar(64))")


def record_ledger(url: str, journal: Journal) -> None:
    """Write the booked credits to the history, and drop their table."""
    journal.tell("long", kind="ledger", booked=execute(url, "SELECT ref FROM torture_credits"))
    execute(url, "DROP TABLE torture_credits")


def execute(url: str, statement: str) -> list[Any]:
    from taskmq._server.database.engine import Database

    with closing(Database(url)) as database, database.write() as connection:
        result = connection.exec_driver_sql(statement)
        return list(result.scalars()) if result.returns_rows else []


class Approver:
    """Enqueues checkpointed tasks, and sends each its message a few tasks later."""

    def __init__(self, app: App, journal: Journal) -> None:
        self._app = app
        self._journal = journal
        self._unsent: list[tuple[str, str]] = []

    def enqueue(self, ref: str, number: int) -> None:
        """Enqueue one task. Every second one has a separate ordered partition."""
        from taskmq import MessageConflict

        handler = self._app.ref("work.long", queue="plain")
        message = (handler.using(ordered_by=ref) if number % 2 else handler).message(ref)
        _until_answered(partial(self._app.enqueue_many, [message]))
        self._journal.tell("long", kind="enqueued", ref=ref)
        self._unsent.append((ref, message.id))
        while len(self._unsent) > number % 4:
            ref, task_id = self._unsent.pop(0)
            try:
                _until_answered(partial(self._app.handle(task_id).send, "go", ref))
            except MessageConflict:  # the task has timed out
                continue
            self._journal.tell("long", kind="sent", ref=ref)


def _until_answered[T](call: Callable[[], T]) -> T:
    from taskmq import OutcomeUnknown, TransportUnavailable

    while True:
        try:
            return call()
        except OutcomeUnknown, TransportUnavailable:
            time.sleep(PAUSE)


class Findings:
    """The checks on the ``long`` events of a run. ``acknowledged`` has the refs of all other acknowledged tasks."""

    def __init__(self, events: Iterable[Event], acknowledged: Iterable[str]) -> None:
        self._of: defaultdict[str, list[Event]] = defaultdict(list)
        for event in events:
            self._of[event["kind"]].append(event)
        self._credits = [ref for ref in acknowledged if ref.startswith(CREDIT)]
        self._booked = Counter(ref for event in self._of["ledger"] for ref in event["booked"])

    def lost(self) -> Iterator[str]:
        """Yield the tasks that never finished, the messages that never arrived, and the credits never booked."""
        finished = {event["ref"] for event in self._of["finished"]}
        without_message = {event["ref"] for event in self._of["finished"] if event["message"] != event["ref"]}
        yield from (f"{event['ref']} never finished" for event in self._of["enqueued"] if event["ref"] not in finished)
        yield from (
            f"the message of {event['ref']} was lost" for event in self._of["sent"] if event["ref"] in without_message
        )
        yield from (f"{ref} was never booked" for ref in self._credits if not self._booked[ref])

    def repeated(self) -> Iterator[str]:
        """Yield the stored steps that ran again or changed their value, and the credits that were booked twice.

        No fault excuses these. A worker that has lost a task may still be in a step, but in an older epoch.
        """
        first: dict[tuple[str, int], Event] = {}
        for event in self._of["stored"]:
            if first.setdefault((event["ref"], event["step"]), event)["value"] != event["value"]:
                yield f"step {event['step']} of {event['ref']} has two values"
        for event in self._of["step"]:
            stored = first.get((event["ref"], event["step"]))
            if stored is not None and event["epoch"] > stored["value"]:  # the value is the epoch that stored it
                yield f"step {event['step']} of {event['ref']} ran again after it was stored"
        yield from (f"{ref} was booked {count} times" for ref, count in self._booked.items() if count > 1)
