"""A worker that a test steps through its work. The store, the executor and the maintenance are the real ones."""

import json
import os
from collections.abc import Sequence

from taskmq import App, __version__, outcome
from taskmq._handlers.resources import Scope
from taskmq._jobs.endings.reactions import react_to_all_pending
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._jobs.schedules.scheduler import decide_due
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._model import envelope
from taskmq._model.message import BatchDelivery, Delivery
from taskmq._stores.base import Claim, Maintain, Settle, Settlement, WorkerInfo
from taskmq._utils.clock import monotonic
from taskmq._worker.services.aborted import AbortedReporter, require_support
from taskmq.testing.inline import InlineWorker

SLOTS = 20
HOUR = 3_600_000_000


def item_name(delivery: Delivery) -> str | None:
    """Return the name in a task's argument. A workflow's root and a step that takes a result have none."""
    arguments = json.loads(bytes(envelope.decode(delivery.body).args) or b"[]")
    return arguments[0].get("name") if arguments and isinstance(arguments[0], dict) else None


class SteppedWorker(InlineWorker):
    def __init__(self, app: App, name: str, queues: Sequence[str]) -> None:
        resources = Scope(app._resources)
        super().__init__(app, app.store, resources)
        resources.activate()
        self.name = name
        self.queues = queues

    def register(self) -> None:
        if self.app.hooks.aborted:
            require_support(self.app.store)
        row = WorkerInfo(
            id=self.name,
            host="host",
            pid=os.getpid(),
            queues=self.queues,
            pool="solo",
            concurrency=SLOTS,
            version=__version__,
            started_at=0,
            handlers=(*self.app.handlers, ROOT),
        )
        self.app.store.heartbeat(row, HOUR)

    def maintain(self) -> None:
        """Do the work of a worker's service threads."""
        store = self.app.store
        while store.maintain(Maintain()).more:
            pass
        react_to_all_pending(store)
        recover_workflows(store)
        if store.facts.schedules:
            decide_due(store)
        if self.app.hooks.aborted:
            reporter = AbortedReporter(store, self.name, lambda: self.queues, self._fire_aborted)
            reporter.report_some()

    def _fire_aborted(self, task: object) -> None:
        self.app.hooks.fire("aborted", task)

    def claim(self) -> list[Delivery]:
        batches = [(name, task.batch_size) for name, task in self.app.handlers.items() if task.batch_size]
        claim = Claim(queues=self.queues, limit=SLOTS, worker=self.name, runs=False, batches=batches)
        return list(self.app.store.claim(claim).deliveries)

    def group(self, deliveries: Sequence[Delivery]) -> list[Delivery]:
        """Return one delivery for each call of a handler."""
        groups: dict[object, list[Delivery]] = {}
        for delivery in deliveries:
            if delivery.handler == ROOT or not self.app.handlers[delivery.handler].batch_size:
                groups[delivery.id] = [delivery]
            else:
                groups.setdefault(delivery.partition if delivery.ordered else None, []).append(delivery)
        return [BatchDelivery.of(items) if key != items[0].id else items[0] for key, items in groups.items()]

    def execute(self, delivery: Delivery) -> BaseException | None:
        return self.here(self.attempt(delivery))

    def hand_back(self, calls: Sequence[Delivery]) -> None:
        deliveries = [item for call in calls for item in (call.items if isinstance(call, BatchDelivery) else [call])]
        if deliveries:
            self.app.store.settle(Settle(items=[Settlement(delivery, outcome.Yield()) for delivery in deliveries]))

    def check_timeouts(self, seconds_later: float) -> None:
        """Do what the heartbeat thread would do if the running handler took this much longer."""
        self._executor.overdue(monotonic() + seconds_later)
