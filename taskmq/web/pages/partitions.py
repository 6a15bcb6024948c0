"""The partition pages: a queue's partitions with the reasons why they wait, a search, and one partition."""

from __future__ import annotations

import time
from contextlib import suppress

from taskmq._diagnostics.explain import reasons
from taskmq._utils.escaping import restore_invisible
from taskmq._utils.validation import MAX_CODE_BYTES, check_code
from taskmq.errors import ConfigError
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import MAX_PAGE_SIZE, Line, PartitionInfo, QueueStats
from taskmq.transport.limit_control import ControlsLimits
from taskmq.transport.markers import supports
from taskmq.web.activity import Activity, read_activity
from taskmq.web.context import Page, PageContext
from taskmq.web.failures import is_failed_root
from taskmq.web.pages.hints import Remedy, remedies
from taskmq.web.pages.partition_status import describe_partitions

PAGE_SIZE = 50
MAX_LISTED_BY_NAME = 10_000
"""More partitions are listed by name only on request, because Redis reads all names for each page."""
MAX_LISTED_TASKS = 10
MAX_OTHER_QUEUES = 20
SEARCH_SECONDS = 0.1
_OTHER_STATES = (TaskState.FAILED, TaskState.RETRYING, TaskState.WAITING)
"""The states of the tasks that a partition's page lists."""


def partitions(context: PageContext) -> Page:
    """Show the partitions of one queue, or the partition ``code``."""
    parameters = context.query_parameters("queue", "code", "q", "by", "from", "after", "turn")
    queues = sorted(context.snapshot.queues, key=lambda queue: (-queue.partitions, -queue.dead, queue.name))
    names = [queue.name for queue in queues if queue.partitions or queue.dead]
    name = parameters.get("queue") or (names[0] if names else None)
    if name is None:
        return Page("partitions.html", "Partitions", {"queue": None, "names": []}, "/partitions")
    queue, store = context.queue(name), context.store
    if "code" in parameters:
        return _partition(context, queue, check_code(parameters["code"]), names)
    text = restore_invisible(parameters.get("q", "").strip())
    stopped: list[PartitionInfo] = []
    turns: list[PartitionInfo] = []
    by_name = queue.partitions <= MAX_LISTED_BY_NAME or "by" in parameters
    cursor = None
    if text:
        listed = [] if "from" in parameters else _find_exact(context, name, check_code(text))
        if by_name:
            listed, cursor = _search(context, name, check_code(text), parameters.get("from"), listed)
    else:
        stopped = store.partitions(name, stopped=True, after=parameters.get("after"), limit=PAGE_SIZE)
        listed = turns = store.partitions(name, by="turn", after=parameters.get("turn"), limit=PAGE_SIZE)
        if by_name:
            listed = store.partitions(name, after=parameters.get("from"), limit=PAGE_SIZE)
            cursor = listed[-1].code if len(listed) == PAGE_SIZE else None
            listed = [partition for partition in listed if partition.customer is None]  # the customer has the row
            if cursor is not None and "from" not in parameters:  # orders sort first, and may fill the page
                listed += [partition for partition in turns if partition.code > cursor and len(listed) < PAGE_SIZE]
    activity = _activity(context, name)
    failures = [(code, count) for code, count in activity.failures.most_common() if code and _matches(text, code)]
    variables = {
        "queue": queue,
        "names": [(queue_name, queue_name) for queue_name in sorted({*names, name})],
        "text": text,
        "rows": describe_partitions(context, listed),
        "stopped": describe_partitions(context, stopped),
        "turns": turns if by_name else [],
        "by_name": by_name,
        "activity": activity,
        "failures": failures[:PAGE_SIZE],
        "cursor": cursor,
        "more_stopped": stopped[-1].code if len(stopped) == PAGE_SIZE else None,
        "more_turns": turns[-1].turn if len(turns) == PAGE_SIZE else None,
    }
    return Page("partitions.html", f"Partitions of {name}", variables, "/partitions")


def _activity(context: PageContext, queue: str) -> Activity:
    store = context.store
    with context.part("the recent starts"):
        return context.activity.get(queue, lambda: read_activity(store, queue))
    return Activity()


def _matches(text: str, code: str) -> bool:
    return text.casefold() in code.casefold()


def _find_exact(context: PageContext, queue: str, text: str) -> list[PartitionInfo]:
    """Return the parallel and the ordered partition with exactly this name."""
    return context.store.partitions(
        queue, [code for code in (text, f"!{text}") if len(code.encode()) <= MAX_CODE_BYTES]
    )


def _search(
    context: PageContext, queue: str, text: str, after: str | None, exact_matches: list[PartitionInfo]
) -> tuple[list[PartitionInfo], str | None]:
    """Return the partitions whose codes contain the text, as far as one bounded scan gets, and the scan's cursor.

    The first page begins with the ``exact_matches`` and those whose codes begin with the text.
    """
    store, deadline = context.store, time.monotonic() + SEARCH_SECONDS
    candidates = (
        exact_matches if after is not None else exact_matches + store.partitions(queue, after=text, limit=PAGE_SIZE)
    )
    matches = {partition.code: partition for partition in candidates if _matches(text, partition.code)}
    while True:
        page = store.partitions(queue, after=after, limit=MAX_PAGE_SIZE)
        for partition in page:
            if len(matches) >= 2 * PAGE_SIZE:
                return list(matches.values()), after
            if _matches(text, partition.code):
                matches[partition.code] = partition
            after = partition.code
        if len(page) < MAX_PAGE_SIZE or time.monotonic() >= deadline:
            return list(matches.values()), after if len(page) == MAX_PAGE_SIZE else None


def _partition(context: PageContext, queue: QueueStats, code: str, names: list[str]) -> Page:
    """Show one partition: why its next task waits, its settings, and its tasks that are not ready."""
    row = next(iter(describe_partitions(context, context.store.partitions(queue.name, [code]))), None)
    suggestions: list[Remedy] = []
    if row is not None and row.head is not None and row.head.state is TaskState.QUEUED:
        with context.part("what it waits for"):
            own_page = context.url("/partitions", queue=queue.name, code=code)
            suggestions = remedies(context, row.head, reasons(context.store, row.head))
            suggestions = [remedy._replace(link=None) if remedy.link == own_page else remedy for remedy in suggestions]
    tasks: dict[TaskState, list[TaskInfo]] = {state: [] for state in _OTHER_STATES}
    other_queues = []
    with context.part("its tasks"), suppress(ConfigError):
        tasks = {state: _tasks_in(context, queue, code, state) for state in _OTHER_STATES}
        other_queues = [
            name
            for name in names[:MAX_OTHER_QUEUES]
            if name != queue.name
            and (context.store.partitions(name, [code]) or _tasks_in(context, context.queue(name), code))
        ]
    variables = {
        "queue": queue,
        "code": code,
        "row": row,
        "remedies": suggestions,
        "activity": _activity(context, queue.name),
        "failed": [task for task in tasks[TaskState.FAILED] if not is_failed_root(task)][:MAX_LISTED_TASKS],
        "delayed": tasks[TaskState.RETRYING][:MAX_LISTED_TASKS],
        "workflows": [task for task in tasks[TaskState.WAITING] if task.epoch][:MAX_LISTED_TASKS],
        "other_queues": other_queues,
        "can_configure": supports(context.store, ControlsLimits),
    }
    return Page("partition.html", f"Partition {code}", variables, "/partitions")


def _tasks_in(
    context: PageContext, queue: QueueStats, code: str, state: TaskState = TaskState.FAILED
) -> list[TaskInfo]:
    if not queue.counts["dead" if state is TaskState.FAILED else state.lower()]:
        return []
    return context.store.line(Line(queue=queue.name, state=state, partition=code, limit=PAGE_SIZE, brief=True)).tasks
