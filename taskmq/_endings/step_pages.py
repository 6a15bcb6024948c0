"""Let one process at a time cancel the steps of a large workflow.

Every worker reacts to the root's pending ending, because the caller may have died. Together they would occupy the
queue's lock. The lease only saves work: cancelling a step twice is harmless.
"""

from __future__ import annotations

import time
from collections.abc import Generator, Sequence
from contextlib import suppress
from itertools import islice
from typing import cast

from taskmq._utils.ids import new_id, step_id
from taskmq._workflows.runtime import PAGE, workflows_in
from taskmq.errors import TaskMQError
from taskmq.policy.workflow import Stage
from taskmq.transport.base import Inspect, Store

MAX_STEPS_WITHOUT_LEASE = 2000
LEASE = 5_000_000
"""The microseconds after which another process continues if no page has been cancelled."""
POLL_INTERVAL = 0.25


def pages_to_cancel(store: Inspect, workflow: str, stages: Sequence[Stage]) -> Generator[list[str], None, None]:
    """Yield the ids of these stages' steps from the last to the first, unless another process cancels all of them."""
    stages = [stage for stage in reversed(stages) if stage.first]
    step_ids = (step_id(workflow, number) for stage in stages for number in reversed(stage.numbers))
    pages = iter(lambda: list(islice(step_ids, PAGE)), [])
    if sum(len(stage.numbers) for stage in stages) <= MAX_STEPS_WITHOUT_LEASE:
        yield from pages
        return
    leases, name, owner, has_waited = cast(Store, store), f"cancel:{workflow}", new_id(), False
    try:
        for page in pages:
            while not leases.lock(name, owner, LEASE):
                has_waited = True
                time.sleep(POLL_INTERVAL)
            if has_waited and not _has_unfinished_steps(store, workflow):
                return
            has_waited = False
            yield page
    finally:
        with suppress(TaskMQError):
            leases.unlock(name, owner)


def _has_unfinished_steps(store: Inspect, workflow: str) -> bool:
    return any(stage.waits and (stage.size or not stage.first) for stage in workflows_in(store).stages(workflow))
