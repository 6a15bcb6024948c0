"""The failures page and bulk retries, which try ten tasks first and show their outcomes before the rest."""

from __future__ import annotations

import math
from collections import Counter

from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import QueueStats
from taskmq.web.bulk import BULK_ACTIONS
from taskmq.web.context import Page, PageContext, number_of
from taskmq.web.failures import Group
from taskmq.web.formatting import DAY, HOUR, MINUTE, clock, count, number, span
from taskmq.web.http import Refused
from taskmq.web.selection import BATCH, LATEST, Selection

SINCE = {"an hour ago": HOUR, "a day ago": DAY}
PACE = 50
MAX_PACE = 10_000
FIRST = 10
"""Number of tasks that are retried before the rest."""
SHOWN = 100
"""Maximum number of groups on the page."""
WHICH = ("queue", "handler", "error", "message", "until")


def failures(context: PageContext) -> Page:
    """Show the failure groups of one queue or all queues."""
    asked = context.asked("queue", "since")
    queue = context.queue(asked["queue"]).name if "queue" in asked else None
    since = number_of(asked.get("since", "0"), "since", 0, LATEST)
    times = [(f"Since {text}", context.now // MINUTE * MINUTE - length) for text, length in SINCE.items()]
    if since and since not in dict(times).values():  # selected some minutes ago, or from a shared link
        times.append((f"Since {clock(since, context.zone, context.now)}", since))
    found = context.groups.get(context.snapshot, queue, since)
    words = {
        "groups": found.groups[:SHOWN],
        "more": max(0, len(found.groups) - SHOWN),
        "found": found,
        "queue": queue,
        "names": [(one.name, one.name) for one in context.snapshot.queues if one.dead or one.name == queue],
        "since": since,
        "times": times,
        "bars": [_bars(group, context.now) for group in found.groups[:SHOWN]],
    }
    return Page("failures.html", "Failures", words, "/failures")


def _bars(group: Group, now: int) -> list[tuple[int, int]]:
    """Return the position and height (up to 20) of a bar for each two minutes of the last hour with failures."""
    places = Counter((at - now + HOUR) // (2 * MINUTE) for at in group.times if at > now - HOUR)
    most = max(places.values(), default=1)
    return [(min(place, 29), math.ceil(number / most * 20)) for place, number in sorted(places.items())]


def preview(context: PageContext, what: str) -> Page:
    """Preview a bulk action: the number of tasks, three examples, and the consequences."""
    action = BULK_ACTIONS.get(what)
    if action is None:
        raise Refused(404, f"there is no action {what}")
    selection = Selection.of(context.asked(*WHICH), context.now)
    queue = context.queue(selection.queue)
    examples, tasks, about = _selected(context, selection, queue, what)
    told = f"{'about ' if about else ''}{count(tasks, 'task')}"
    words = {
        "what": what,
        "action": action,
        "selection": selection,
        "tasks": tasks,
        "told": told,
        "examples": examples,
        "arguments": {task.id: context.arguments(task) for task in examples},
        "pace": PACE,
        "first": FIRST,
        "ids": action.batch(context.store, selection, None, FIRST).ids if what == "retry" and tasks > FIRST else [],
        "happens": list(_retry_effects(context, queue, examples, tasks)) if what == "retry" else [],
    }
    return Page("preview.html", f"{action.does} {told} of {selection.handler or selection.queue}", words, "/failures")


def _selected(
    context: PageContext, selection: Selection, queue: QueueStats, what: str
) -> tuple[list[TaskInfo], int, bool]:
    """Return example tasks, the number of selected tasks, and whether that number is an estimate."""
    if what == "cancel":
        waiting = BULK_ACTIONS[what].batch(context.store, selection, None, 3).ids
        tasks = queue.ready + queue.scheduled + queue.retrying
        return [task for task in context.store.get(waiting) if task is not None], tasks, True
    groups = [one for one in context.groups.get(context.snapshot, queue.name).groups if selection.includes(one.kind)]
    ids = [task_id for group in groups for task_id in group.examples][:3]
    examples = [task for task in context.store.get(ids) if task is not None and task.state is TaskState.FAILED]
    if selection.error is None and selection.handler is None:
        return examples, queue.dead, False
    return examples, sum(group.tasks for group in groups), any(group.about for group in groups)


def _retry_effects(context: PageContext, queue: QueueStats, examples: list[TaskInfo], tasks: int) -> list[str]:
    """Describe the effect of retrying this many tasks on the queue."""
    rate = context.history.rates().get(queue.name)
    pace = None if rate is None or rate.succeeded < 1 else rate.succeeded
    ahead = queue.ready
    if examples and queue.config.order == "strict":
        ahead = sum(ready for priority, ready in queue.by_priority.items() if priority >= examples[0].priority)
    wait = "" if pace is None or not ahead else f" ({span(ahead / pace * MINUTE)} at the current rate)"
    budget = f", and gets {count(examples[0].max_attempts, 'new attempt')}" if examples else ""
    effects = [f"Each goes to the end of {queue.name}, behind {number(ahead)} others{wait}{budget}."]
    if any((task.partition or "").startswith("!") for task in examples):
        effects.append("Tasks of ordered partitions run after the tasks that were enqueued there since.")
    if pace is not None:
        effects.append(f"At the current {number(pace)} per minute, they will take {span(tasks / pace * MINUTE)}.")
    effects.append("You can stop at any time. Queued tasks that have not started can be cancelled.")
    effects.append("A task that fails again returns to the list. No task is queued twice.")
    return effects


def first(context: PageContext) -> Page:
    """Show the outcomes of the first retried tasks, and the form for the rest."""
    asked = context.asked(*WHICH, "ids", "pace", "at")
    selection = Selection.of(asked, context.now)
    ids = asked.get("ids", "").split(",")[:FIRST]
    tried = [task for task in context.store.get([one for one in ids if one]) if task is not None]
    ended = Counter(task.state for task in tried)
    good, bad = ended[TaskState.SUCCEEDED], ended[TaskState.FAILED]
    left = [one for one in context.groups.get(context.snapshot, selection.queue).groups if selection.includes(one.kind)]
    words = {
        "selection": selection,
        "tried": tried,
        "at": number_of(asked.get("at", "0"), "at", 0, LATEST),
        "open": len(tried) - good - bad,
        "rest": sum(group.tasks for group in left),
        "about": any(group.about for group in left),
        "pace": number_of(asked.get("pace") or str(PACE), "pace", 1, MAX_PACE),
    }
    again = f"{number(bad) if bad else 'none'} failed again"
    return Page("first.html", f"{good} of {len(tried)} succeeded, {again}", words, "/failures")


def rest(context: PageContext, what: str) -> Page:
    """Show a bulk action's progress and the form for its next batch, which the page's script submits."""
    asked = context.asked(*WHICH, "after", "pace", "sofar")
    action = BULK_ACTIONS.get(what)
    if action is None:
        raise Refused(404, f"there is no action {what}")
    pace = number_of(asked.get("pace") or str(PACE), "pace", 1, MAX_PACE)
    sofar = number_of(asked.get("sofar", "0"), "sofar", 0, LATEST)
    words = {
        "what": what,
        "action": action,
        "selection": Selection.of(asked, context.now),
        "sofar": sofar,
        "after": asked.get("after"),
        "pace": pace,
        "pause": round(1000 * min(BATCH, pace) / pace),
    }
    return Page("rest.html", f"{action.done} {count(sofar, 'task')} so far", words, "/failures")
