"""The task page: the rules that block a task or its outcome, and a timeline of its attempts."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby
from typing import NamedTuple

from taskmq._diagnostics.explain import reasons
from taskmq._handlers import stored_log
from taskmq._handlers.checkpoint_listing import activities, list_checkpoints
from taskmq._utils.ids import is_step, workflow_of
from taskmq._utils.redaction import MASK, as_json, as_line, redacted
from taskmq._utils.urls import mask_secrets
from taskmq._utils.validation import check_id
from taskmq.state import UNKNOWN, Checkpoint, LogLine, TaskInfo, TaskState
from taskmq.transport.delays import can_end_delays
from taskmq.web.context import Page, PageContext
from taskmq.web.failures import Group, kind_of
from taskmq.web.formatting import clock, count, sentence
from taskmq.web.http import Refused, Response
from taskmq.web.pages.hints import remedies

NARROWEST = 4.0
"""Minimum width of an attempt on the timeline."""
WIDTH = 1000
MAX_CHECKPOINTS = 50
"""The number of latest checkpoints that the page shows."""
NO_SUCH_TASK = "there is no such task: it was never enqueued, or its retention has ended"


class Stretch(NamedTuple):
    """A segment of a task's timeline. ``kind`` is ``wait``, ``delay``, ``ran``, ``ok``, ``lost`` or ``runs``."""

    kind: str
    at: float
    width: float


def task(context: PageContext, task_id: str) -> Page:
    """Show one task."""
    context.query_parameters()
    info = find(context, task_id)
    rules = []
    if not info.state.terminal:
        with context.part("what it waits for"):
            rules = reasons(context.store, info)
    checkpoints: list[Checkpoint] = []
    activity = None
    with context.part("its checkpoints"):
        activity = activities(context.store, [info]).get(info.id)
        checkpoints = list_checkpoints(context.store, info)
    lines: list[LogLine] = []
    with context.part("its log"):
        lines = stored_log.read(context.store, info.id)
    is_suspended = any(checkpoint.waiting for checkpoint in checkpoints)
    is_delayed = info.state in (TaskState.SCHEDULED, TaskState.RETRYING) and not is_suspended
    holding = next((rule for rule in rules if rule.rule is not None), None)
    parts = list(stretches(info, context.now))
    trace = info.headers.get("traceparent", "").split("-")
    return Page(
        "task.html",
        info.handler,
        {
            "task": info,
            "rules": rules,
            "remedies": remedies(context, info, rules),
            "alike": _alike(context, info) if info.state is TaskState.FAILED else None,
            "holding": holding,
            "sentence": _describe_end(info, context) if holding is None else sentence(holding.text),
            "stretches": parts,
            "kinds": {part.kind for part in parts},
            "end": info.finished_at or context.now,
            "arguments": context.arguments(info, "\n"),
            "result": None if info.result is None else as_json(context.result(info)),
            "checkpoints": [(checkpoint, _value(checkpoint, context)) for checkpoint in checkpoints[-MAX_CHECKPOINTS:]],
            "activity": activity,
            "checkpoint_count": len(checkpoints),
            "log": [
                (attempt, list(attempt_lines)) for attempt, attempt_lines in groupby(lines, lambda line: line.attempt)
            ][::-1],
            "can_run_now": is_delayed and can_end_delays(context.store),
            "workflow": _workflow(info),
            "trace": trace[1] if len(trace) == 4 else None,
            "trace_url": context.trace_url,
        },
        "/tasks",
    )


def _value(checkpoint: Checkpoint, context: PageContext) -> str:
    """Format a checkpoint's value. Its name counts as a key, so a checkpoint named like a secret is masked."""
    return MASK if context.hide.search(checkpoint.name) else as_line(redacted(checkpoint.value, context.hide))


def _alike(context: PageContext, info: TaskInfo) -> Group | None:
    """Return the group of other tasks that failed in the same way, from the shared cache."""
    kind = kind_of(info)
    with context.part("similar failures"):
        for group in context.groups.get(context.snapshot, info.queue).groups:
            if group.kind in (kind, kind._replace(message=None)):
                counted = (info.finished_at or 0) <= group.last
                return replace(group, tasks=group.tasks - counted)
    return None


_ENDS = {
    TaskState.SUCCEEDED: "It succeeded",
    TaskState.FAILED: "It failed permanently",
    TaskState.CANCELLED: "It was cancelled",
    TaskState.EXPIRED: "It expired",
}


def _describe_end(info: TaskInfo, context: PageContext) -> str:
    if not info.state.terminal:  # its rules could not be read
        return f"It is {info.state.lower()}."
    tries = f", after {count(info.attempt, 'attempt')}" if info.state is TaskState.FAILED else ""
    error = "" if info.error is None else f": {info.error}"
    at = clock(info.finished_at, context.zone, context.now)
    return f"{_ENDS[info.state]} at {at}{tries}{error}"


def find(context: PageContext, task_id: str) -> TaskInfo:
    """Return the task with this id. Raise Refused if it does not exist."""
    info = context.store.get([check_id(task_id)])[0]
    if info is None:
        raise Refused(404, NO_SUCH_TASK)
    return info


def part(context: PageContext, task_id: str, name: str) -> Response:
    """Return a task's complete arguments or result as a text download."""
    info = find(context, task_id)
    args, kwargs = context.call(info)
    value = {"args": args, "kwargs": kwargs} if name == "arguments" else context.result(info)
    headers = {"content-disposition": f'attachment; filename="{info.id}-{name}.txt"'}
    return Response(body=mask_secrets(as_json(value)).encode(), kind="text/plain; charset=utf-8", headers=headers)


def _workflow(info: TaskInfo) -> str | None:
    if info.returned is not None:
        return info.id
    return info.id if is_step(info.id) and workflow_of(info.id) else None


def stretches(info: TaskInfo, now: int) -> Iterator[Stretch]:
    """Yield the segments of a task's timeline, from its enqueue until it finished or until now."""
    begin, end = info.created_at, info.finished_at or now
    length = max(1, end - begin)

    def stretch(kind: str, since: int, until: int) -> Stretch:
        since, until = (min(max(timestamp, begin), end) for timestamp in (since, until))
        width = max(0.0 if kind in ("wait", "delay") else NARROWEST, (until - since) / length * WIDTH)
        return Stretch(kind, min((since - begin) / length * WIDTH, WIDTH - width), width)

    at = begin
    for attempt in info.attempts:
        started = attempt.started_at or attempt.ended_at
        yield stretch("wait", at, started)
        yield stretch("lost" if attempt.outcome == "lease expired" else "ran", started, attempt.ended_at)
        at = attempt.ended_at
        if attempt.again_at is not None and attempt.again_at < UNKNOWN:
            yield stretch("delay", at, attempt.again_at)
            at = min(attempt.again_at, end)
    if info.state is TaskState.SUCCEEDED and info.started_at is not None:
        yield stretch("wait", at, info.started_at)
        yield stretch("ok", info.started_at, end)
    elif info.state is TaskState.RUNNING and info.started_at is not None:
        yield stretch("wait", at, info.started_at)
        yield stretch("runs", info.started_at, end)
    elif info.finished_at is None:
        yield stretch("wait", at, end)
