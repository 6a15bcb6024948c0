"""An app for the tests of jobs, without a worker."""

import pytest

from taskmq import Dead, Retry, current
from taskmq._jobs.endings.reactions import react_to_all_pending
from taskmq._stores.base import Claim, Maintain, Settle, Settlement
from taskmq._worker.execution.executor import Executor

on_memory = pytest.mark.parametrize("shop", ["memory"], indirect=True)
on_each_kind = pytest.mark.parametrize("shop", ["memory", "sqlite", "redis"], indirect=True)


class Shop:
    """An app whose test claims and runs each task itself."""

    def __init__(self, app, clock, loop):
        self.app, self.store, self.clock, self.calls, self.broken = app, app.store, clock, [], set()

        @app.task(name="part", queue="parts")
        def part(name):
            if name in self.broken:
                raise Dead("invalid")
            self.calls.append(name)

        @app.task(name="document")
        def document(shape, depth=0, count=1):
            if depth:
                return document.step(shape, depth - 1)
            if shape == "steps":
                return [part.step(f"part {number}") for number in range(count)]
            return current().result(current().spawn("child", part.message("child")))

        @app.task(name="level", retry=Retry(max_attempts=1))
        def level(links, name="leaf"):
            link, *inner_links = links
            handler, arguments = (level, (inner_links, name)) if inner_links else (part, (name,))
            if link == "step":
                return handler.step(*arguments)
            child = current().spawn("child", handler.message(*arguments))
            return current().result(child) if link == "child" else None

        self.level, self.job = level, level.using(partition="acme", ordered_by="offer")
        """Each of the ``links`` of a job is ``step``, ``child`` or ``forgotten child``. The last leads to a part."""
        self.part, self.document, self.ordered = part, document, document.using(ordered_by="offer")
        self.loop, self.executor = loop, Executor(app, loop)

    def claim(self, queue="default", limit=1):
        self.clock.advance(0.001)
        return self.store.claim(Claim(queues=[queue], limit=limit, worker="w", lease=10**10)).deliveries

    def settle(self, delivery, outcome):
        self.store.settle(Settle(items=[Settlement(delivery, outcome)]))

    def run(self, queue="default"):
        """Run the tasks of a queue until none can be claimed."""
        while deliveries := self.claim(queue):
            self.settle(deliveries[0], self.executor.run(deliveries[0]))

    def finish(self):
        """Run both queues and the reactions, long enough for every level of a job."""
        for _ in range(6):
            self.run()
            self.run("parts")
            self.poll()

    def run_until(self, links):
        """Run a job until its task with these links has run, and return that task's delivery without settling it."""
        while True:
            (delivery,) = self.claim()
            outcome = self.executor.run(delivery)
            if self.store.get([delivery.id])[0].args[:1] == [links]:
                self.clock.advance(1)
                return delivery
            self.settle(delivery, outcome)

    def follow(self, **options):
        """Enqueue the next task of the order."""
        return self.part.using(queue="default", ordered_by="offer", **options).enqueue("next")

    def poll(self, seconds=1):
        self.clock.advance(seconds)
        self.store.maintain(Maintain())
        react_to_all_pending(self.store)
