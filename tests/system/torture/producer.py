"""A producer process: orders to be charged and shipped in this order, and tasks of all other kinds, until SIGTERM.

What was not acknowledged is enqueued again, the very same messages, until it is.

python -m tests.system.torture.producer URL FOLDER CLOCK VERSION    the version of the handlers, or nothing
"""

import itertools
import os
import signal
import sys
import time
from pathlib import Path

from msgspec.structs import replace

from tests.system.torture import clocks, long_tasks, workloads
from tests.system.torture.history import Journal, Scene
lazy from taskmq import App
lazy from taskmq._model.message import Message

PAUSE = 0.05
LONGEST_REST = 1.0
BACKLOG = 40
"""Tasks that may wait before nothing new is enqueued for a while."""
ORDERS = 4
"""Ordered partitions of one producer."""
CUSTOMERS = 5

Planned = tuple[str, str | None, int, float]
"""A task before it is enqueued: ref, partition, place in it, delay in seconds."""


class Producer:
    """Enqueues and writes down."""

    def __init__(self, app: App, journal: Journal, scene: Scene, version: str) -> None:
        self._app = app
        self._journal = journal
        self._scene = scene
        self._version = version
        self._me = os.getpid()
        self._refs = itertools.count()
        self._keyed = app.store.name == "amqp"
        """A broker knows a task that is enqueued again by its key only."""
        self._approver = long_tasks.Approver(app, journal)
        self.stopping = False

    def run(self) -> None:
        """Enqueue a few of each kind, again and again."""
        for number in itertools.count():
            if self.stopping:
                return
            self._order(number)
            self._others(number)
            if "queues" in workloads.chosen():
                self._spread(number)
            if "customers" in workloads.chosen():
                self._customer(number)
            if "workflows" in workloads.chosen():
                self._workflow(number)
            if "checkpoints" in workloads.chosen():
                self._approver.enqueue(self._ref(), number)
            if "credits" in workloads.chosen():
                self._credits()
            self._rest()

    def _rest(self) -> None:
        """Wait for the workers to catch up, as long as they make progress. Lost tasks would never finish."""
        scene = self._scene.look()
        end, finished_count = time.monotonic() + LONGEST_REST, len(scene.finished)
        time.sleep(PAUSE)
        while scene.look().waiting > BACKLOG and time.monotonic() < end and not self.stopping:
            if len(scene.finished) > finished_count:  # the backlog is no measure, because other producers add to it
                end, finished_count = time.monotonic() + LONGEST_REST, len(scene.finished)
            time.sleep(PAUSE)

    def stop(self, *_: object) -> None:
        """Enqueue nothing new."""
        self.stopping = True

    def _order(self, number: int) -> None:
        """Charge, ship, and once more: four tasks of one ordered partition in one batch."""
        code, first = f"order-{self._me}-{number % ORDERS}", number // ORDERS * 4
        step = self._app.ref("work.orders", queue="orders", ordered_by=code)
        tasks: list[Planned] = [(self._ref(), code, first + index, 0.0) for index in range(4)]
        self._enqueue(tasks, [step.message(ref) for ref, *_ in tasks])

    def _others(self, number: int) -> None:
        """A plain one, an urgent one, one for later, and one with a key that is enqueued twice."""
        plain = self._app.ref("work.plain", queue="plain")
        now, urgent, delayed, keyed = [self._ref() for _ in range(4)]
        delay = 0.0 if workloads.NO_DELAYS in workloads.chosen() else 0.2 + number % 5 / 5
        messages = [plain.message(now), plain.using(priority=number % 10).message(urgent)]
        messages += [plain.using(delay=delay).message(delayed), plain.using(key=keyed).message(keyed)]
        tasks: list[Planned] = [
            (now, None, 0, 0.0),
            (urgent, None, 0, 0.0),
            (delayed, None, 0, delay),
            (keyed, None, 0, 0.0),
        ]
        self._enqueue(tasks, messages)
        self._enqueue([(keyed, None, 0, 0.0)], [plain.using(key=keyed).message(keyed)])

    def _spread(self, number: int) -> None:
        """Enqueue one batch over all extra queues: an ordered task to every second queue, a plain one to the others."""
        tasks: list[Planned] = []
        messages = []
        for index, queue in enumerate(workloads.QUEUES):
            ref, code = self._ref(), f"{queue}-{self._me}" if index % 2 else None
            handler = self._app.ref(f"work.{queue}", queue=queue)
            tasks.append((ref, code, number, 0.0))
            messages.append((handler if code is None else handler.using(ordered_by=code)).message(ref))
        self._enqueue(tasks, messages)

    def _customer(self, number: int) -> None:
        """Enqueue the three tasks of a new order singly. All producers use the same customers."""
        from taskmq import Limit

        customer, code = f"customer-{number % CUSTOMERS}", f"purchase-{self._me}-{number}"
        step = self._app.ref(
            "work.orders", queue="orders", partition=customer, ordered_by=code, limit=Limit(customer, 2)
        )
        for position in range(3):
            ref = self._ref()
            self._enqueue([(ref, code, position, 0.0)], [step.message(ref)])

    def _workflow(self, number: int) -> None:
        """Start a workflow, and repeat the call with the same key until the store acknowledges it."""
        from taskmq import OutcomeUnknown, TransportUnavailable

        name = self._ref()
        value, needs = workloads.build_workflow(self._app, name, number)
        self._journal.tell("enqueue", refs=[(ref, None, 0, 0.0) for ref in needs], needs=needs)
        while True:
            try:
                root = self._app.start(value, key=name)
            except OutcomeUnknown, TransportUnavailable:
                time.sleep(PAUSE)
            else:
                break
        self._journal.tell("enqueued", refs=list(needs), workflow=root.id)

    def _credits(self) -> None:
        """Enqueue three credits."""
        refs = [f"{long_tasks.CREDIT}.{self._ref()}" for _ in range(3)]
        handler = self._app.ref("work.credit", queue="plain")
        self._enqueue([(ref, None, 0, 0.0) for ref in refs], [handler.message(ref) for ref in refs])

    def _ref(self) -> str:
        return f"{self._me}.{next(self._refs)}"

    def _enqueue(self, tasks: list[Planned], messages: list[Message]) -> None:
        from taskmq import OutcomeUnknown, TransportUnavailable

        if self._keyed:
            messages = [replace(message, key=ref) for (ref, *_), message in zip(tasks, messages, strict=True)]
        if self._version:
            messages = [replace(message, version=self._version) for message in messages]
        self._journal.tell("enqueue", refs=tasks)
        while True:
            try:
                self._app.enqueue_many(messages)
            except OutcomeUnknown, TransportUnavailable:
                time.sleep(PAUSE)
            else:
                break
        self._journal.tell("enqueued", refs=[ref for ref, *_ in tasks])


def main(url: str, folder: str, clock: str, version: str) -> None:
    """Enqueue until SIGTERM, and finish what was begun."""
    clocks.follow(Path(clock))
    from taskmq import App, QueueConfig  # now, because it is to see the clock that can jump

    queues = ("orders", *workloads.QUEUES) if url.startswith("amqp") else ()  # a broker cannot hold an order
    with App(url, queues=dict.fromkeys(queues, QueueConfig(on_dead="continue"))) as app:
        journal = Journal(Path(folder), f"producer-{os.getpid()}")
        producer = Producer(app, journal, Scene(Path(folder)), version)
        signal.signal(signal.SIGTERM, producer.stop)
        producer.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
