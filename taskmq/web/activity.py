"""Count the recent starts and the failed tasks of a queue by partition, from a bounded sample of task records."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, field, replace
from heapq import nlargest

from taskmq.errors import ConfigError
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import MAX_PAGE_SIZE, Find, Line, Store
from taskmq.web.failures import is_failed_root
from taskmq.web.formatting import HOUR

CACHE_SECONDS = 10.0
MAX_PAGES = 3
SCAN_SIZE = 1000
MAX_STARTS = 500
"""The number of latest starts from which the shares are computed."""


@dataclass(frozen=True, slots=True)
class Activity:
    """The numbers of recent starts and of failed tasks by partition code. None stands for tasks without a partition."""

    starts: Counter[str | None] = field(default_factory=Counter)
    failures: Counter[str | None] = field(default_factory=Counter)

    def share(self, code: str) -> str:
        """Format a partition's share of the recent starts."""
        if not self.starts:
            return "–"
        share = self.starts[code] / self.starts.total()
        return "under 1%" if 0 < share < 0.01 else f"{share:.0%}"


def read_activity(store: Store, queue: str) -> Activity:
    """Sample a queue's records. The result is empty if the store keeps none."""
    with suppress(ConfigError):
        since = store.now() - HOUR
        started = {task.id: task for task in _started_tasks(store, queue) if (task.started_at or 0) > since}
        latest = nlargest(MAX_STARTS, started.values(), key=lambda task: task.started_at or 0)
        failed = store.line(Line(queue=queue, state=TaskState.FAILED, brief=True, limit=SCAN_SIZE, look=SCAN_SIZE))
        return Activity(
            Counter(task.customer or task.partition for task in latest),
            Counter(task.customer or task.partition for task in failed.tasks if not is_failed_root(task)),
        )
    return Activity()


def _started_tasks(store: Store, queue: str) -> Iterator[TaskInfo]:
    yield from store.line(Line(queue=queue, state=TaskState.RUNNING, brief=True, limit=MAX_STARTS)).tasks
    find = Find(queue=queue, states=[TaskState.SUCCEEDED, TaskState.FAILED], limit=MAX_PAGE_SIZE, look=SCAN_SIZE)
    for _ in range(MAX_PAGES):
        page = store.find(find)
        yield from page.tasks
        if page.cursor is None:
            return
        find = replace(find, after=page.cursor)
