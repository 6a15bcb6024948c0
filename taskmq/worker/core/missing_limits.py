"""Give a task its handler's limit if it was enqueued without, as ``app.ref`` and clients in other languages do.

The worker returns such a task unstarted, with the outcome ``WithLimit``. The store then treats it like any task with
that limit. A task whose producer has removed the limit on purpose says so in its envelope.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from taskmq._actions.computed_limits import compute_limit
from taskmq._utils import envelope
from taskmq._utils.ids import is_step
from taskmq.errors import TaskMQError
from taskmq.message import Delivery
from taskmq.outcome import WithLimit
from taskmq.task import Task
from taskmq.transport.base import Store
from taskmq.transport.limit_rules import DefinesLimits
from taskmq.transport.markers import supports
from taskmq.worker.core.jobs import YIELD, Job

log = logging.getLogger("taskmq.worker")


class MissingLimits:
    """Finds the missing limits of claimed tasks. ``handlers`` has those that declare a limit, by name."""

    def __init__(self, store: Store, handlers: Mapping[str, Task[..., Any]]) -> None:
        self.handlers = {
            name: task
            for name, task in handlers.items()
            if task._task_options.get("limit") is not None and supports(store, DefinesLimits)
        }

    def outcome_for(self, delivery: Delivery) -> WithLimit | None:
        """Return the outcome that gives a task its missing limit, or None if the task may run."""
        if delivery.limit_key is not None or (task := self.handlers.get(delivery.handler)) is None:
            return None
        try:
            return None if envelope.needs_no_limit(delivery.body) else _with_limit(task, delivery)
        except TaskMQError as error:  # if the arguments are at fault, the attempt reports that
            log.warning("task %s gets no limit: %s", delivery.id, error)
            return None

    def split(self, jobs: list[Job]) -> tuple[list[Job], list[Job]]:
        """Return the runnable jobs, and the jobs to hand back in reverse order. Set the outcomes of the latter."""
        runnable_jobs, returned_jobs = [], []
        stopped_orders: set[tuple[str, str | None]] = set()
        for job in jobs:
            delivery = job.delivery
            outcome = self.outcome_for(delivery)
            if outcome is None and (not stopped_orders or (delivery.queue, delivery.partition) not in stopped_orders):
                runnable_jobs.append(job)
                continue
            job.outcome = outcome or YIELD
            returned_jobs.append(job)
            if delivery.ordered:
                stopped_orders.add((delivery.queue, delivery.partition))
        return runnable_jobs, returned_jobs[::-1]


def _with_limit(task: Task[..., Any], delivery: Delivery) -> WithLimit | None:
    """Attach the handler's constant limit, or compute it. A step's has been computed when its workflow was started."""
    if (limit := task._handler_fields.get("limit")) is not None:
        return WithLimit(limit, delivery.body)
    if "limit" not in task._handler_functions or is_step(delivery.id):
        return None
    stored = envelope.decode(delivery.body)
    limit = compute_limit(task, stored)
    stored = replace(stored, computed_limit=True, limit_digest=task._handler_functions["limit"].code_digest)
    return None if limit is None else WithLimit(limit, envelope.encode(stored))
