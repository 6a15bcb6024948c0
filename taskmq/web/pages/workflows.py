"""The workflow pages: a list of unfinished and failed workflows, and one workflow as a dependency graph."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import islice
from typing import NamedTuple

from taskmq._diagnostics.explain import why
from taskmq._search import scan
from taskmq._utils.ids import number_of
from taskmq._workflows.runtime import ROOT, names_of, root_of, tasks_of, workflows_in
from taskmq.control import workflow_query
from taskmq.errors import ConfigError, TaskNotFound
from taskmq.policy.workflow import Stage
from taskmq.state import TaskState
from taskmq.transport.base import Line, Workflows
from taskmq.transport.markers import supports
from taskmq.web.context import Page, PageContext
from taskmq.web.http import Refused
from taskmq.web.pages.task import find

PAGE_SIZE = 50
MAX_LISTINGS = 40
"""Maximum number of listings per page: one per queue with unfinished workflows, and one per queue with failures."""
SCAN_SECONDS = 0.1
MAX_FAILED, MAX_SEARCHED = 1000, 20_000
"""Maximum number of failed steps that are listed, and of steps that are read to find them."""
MAX_STAGES = 60
"""Maximum number of stages that are drawn, because a larger graph is unreadable."""
COUNTED = 1000
"""Maximum number of steps per stage that are read to count their states."""
BOX = (190, 46)
GAP = (60, 18)


class Box(NamedTuple):
    """A stage in the graph. ``looks`` is the worst state of its steps, and ``waits`` describes what it waits for."""

    stage: Stage
    handler: str
    steps: str
    looks: TaskState
    counts: str
    link: str
    waits: str | None
    x: int
    y: int


class Graph(NamedTuple):
    """The boxes of a graph, the SVG paths between them, and the graph's size."""

    boxes: Sequence[Box]
    lines: Sequence[str]
    width: int
    height: int


def workflows(context: PageContext) -> Page:
    """List the unfinished and failed workflows."""
    context.query_parameters()
    listings = [(queue.name, TaskState.WAITING) for queue in context.snapshot.queues if ROOT in queue.by_handler]
    listings += [(queue.name, TaskState.FAILED) for queue in context.snapshot.queues if queue.dead]
    pages = [
        context.store.line(Line(queue=queue, state=state, handler=ROOT, limit=PAGE_SIZE, look=COUNTED, brief=True))
        for queue, state in listings[:MAX_LISTINGS]
    ]
    tasks = {task.id: task for page in pages for task in page.tasks}
    has_more = len(listings) > MAX_LISTINGS or any(page.cursor is not None for page in pages)
    if supports(context.store, Workflows) and context.store.capabilities.waiting:
        query = workflow_query(context.store, (TaskState.WAITING, TaskState.FAILED))
        returned = scan(context.store, query._find, query._selects, SCAN_SECONDS)  # no index has these
        tasks |= {task.id: task for task in returned.tasks}
        has_more |= returned.cursor is not None
    roots = sorted(tasks.values(), key=lambda task: task.created_at, reverse=True)
    variables = {
        "roots": roots[:PAGE_SIZE],
        "names": names_of(context.store, roots[:PAGE_SIZE]),
        "more": has_more or len(roots) > PAGE_SIZE,
    }
    return Page("workflows.html", "Workflows", variables, "/workflows")


def workflow(context: PageContext, task_id: str) -> Page:
    """Show one workflow, given the id of its root, one of its steps, or a task whose handler returned steps."""
    context.query_parameters()
    try:
        root = root_of(context.store, find(context, task_id))
        if root.returned is None:
            raise Refused(404, "this task is not part of a workflow")
        stages = workflows_in(context.store).stages(root.returned.workflow)[1:]
        boxes = [_box(context, root.returned.workflow, stage) for stage in stages[:MAX_STAGES]]
        last = max((stage.last for stage in stages), default=0)
        steps = tasks_of(context.store, root.returned.workflow, range(1, min(last, MAX_SEARCHED) + 1))
        failed = list(islice((step for step in steps if step.state is TaskState.FAILED), MAX_FAILED + 1))
    except (TaskNotFound, ConfigError) as error:
        raise Refused(404, str(error)) from None
    variables: dict[str, object] = {"root": root, "graph": lay_out(boxes), "more": max(0, len(stages) - MAX_STAGES)}
    variables |= {"failed": failed[:MAX_FAILED], "more_failed": len(failed) > MAX_FAILED or last > MAX_SEARCHED}
    variables |= {"arguments": {step.id: context.arguments(step) for step in failed}, "number_of": number_of}
    return Page("workflow.html", f"Workflow {names_of(context.store, [root])[root.id]}", variables, "/workflows")


def _box(context: PageContext, workflow: str, stage: Stage) -> Box:
    numbers = range(stage.first, min(stage.last + 1, stage.first + COUNTED))
    steps = list(tasks_of(context.store, workflow, numbers))
    states = Counter(step.state for step in steps)
    counts = ", ".join(f"{count:,} {state.lower()}" for state, count in states.most_common())
    worst = next(state for state in _WORST if states[state])
    waiting = steps[0] if worst is TaskState.WAITING else None
    worst_step = next(step for step in steps if step.state is worst)
    handlers = sorted({step.handler for step in steps})
    return Box(
        stage=stage,
        handler=handlers[0] if len(handlers) == 1 else f"{handlers[0]} and {len(handlers) - 1} more",
        steps=f"step {stage.first:,}" if stage.first == stage.last else f"steps {stage.first:,} to {stage.last:,}",
        looks=worst,
        counts=counts if stage.last - stage.first < COUNTED else f"{counts} of the first {COUNTED:,}",
        link=context.url(f"/tasks/{worst_step.id}"),
        waits=None if waiting is None else why(context.store, waiting),
        x=0,
        y=0,
    )


_WORST = (
    *(TaskState.FAILED, TaskState.EXPIRED, TaskState.CANCELLED, TaskState.RETRYING, TaskState.RUNNING),
    *(TaskState.QUEUED, TaskState.SCHEDULED, TaskState.WAITING, TaskState.SUCCEEDED),
)


def lay_out(boxes: Sequence[Box]) -> Graph:
    """Lay out the stages, each to the right of its dependencies."""
    columns = _columns({box.stage.first: [first for _, first in box.stage.opens] for box in boxes})
    rows: Counter[int] = Counter()
    placed: dict[int, Box] = {}
    for box in boxes:
        column = columns[box.stage.first]
        x, y = column * (BOX[0] + GAP[0]), rows[column] * (BOX[1] + GAP[1])
        rows[column] += 1
        placed[box.stage.first] = box._replace(x=x, y=y)
    lines = []
    for box in placed.values():
        for first in dict.fromkeys(first for _, first in box.stage.opens):
            if (after := placed.get(first)) is not None:
                x, y = box.x + BOX[0], box.y + BOX[1] // 2
                to_x, to_y, middle = after.x, after.y + BOX[1] // 2, GAP[0] // 2
                lines.append(f"M{x} {y}C{x + middle} {y} {to_x - middle} {to_y} {to_x} {to_y}")
    width = (max(columns.values(), default=0) + 1) * (BOX[0] + GAP[0]) - GAP[0]
    height = max(rows.values(), default=1) * (BOX[1] + GAP[1]) - GAP[1]
    return Graph(list(placed.values()), lines, width, height)


def _columns(opens: Mapping[int, Sequence[int]]) -> dict[int, int]:
    """Return each stage's depth. A stage always has a higher number than its dependencies."""
    columns = dict.fromkeys(opens, 0)
    for first in sorted(opens):
        for after in opens[first]:
            if after in columns:
                columns[after] = max(columns[after], columns[first] + 1)
    return columns
