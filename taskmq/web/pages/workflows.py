"""The workflow pages: a list of unfinished and failed workflows, and one workflow with its timeline and graph."""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain, islice
from typing import NamedTuple

from taskmq._diagnostics.explain import why
from taskmq._search import scan
from taskmq._utils.ids import number_of
from taskmq._workflows.runtime import ROOT, names_of, root_of, tasks_of, with_progress, workflows_in
from taskmq.control import workflow_query
from taskmq.errors import ConfigError, TaskNotFound
from taskmq.policy.workflow import Stage
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import MAX_PAGE_SIZE, Line, Workflows
from taskmq.transport.markers import supports
from taskmq.web.context import Page, PageContext
from taskmq.web.context import number_of as parse_number
from taskmq.web.formatting import state_name
from taskmq.web.http import Refused
from taskmq.web.pages.task import find
from taskmq.web.timeline import axis_of, task_lane

PAGE_SIZE = 50
MAX_LISTINGS = 40
"""Maximum number of listings per page: one per queue with unfinished workflows, and one per queue with failures."""
SCAN_SECONDS = 0.1
MAX_FAILED, MAX_FAILED_QUEUES = 100, 5
"""Maximum number of failed steps that are listed, and of queues whose latest failed tasks are read to find them."""
LAST_STEP = 0xFFFFFF
MAX_STAGES = 60
"""Maximum number of stages that are drawn, because a larger graph is unreadable."""
COUNTED, SMALL_STAGE = 1000, 16
"""Maximum number of steps of all large stages that are read to count their states, and the size of other stages."""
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
    listed = [task for task in context.store.get([root.id for root in roots[:PAGE_SIZE]]) if task is not None]
    deadline = time.monotonic() + SCAN_SECONDS
    variables = {
        "roots": [with_progress(context.store, root) if time.monotonic() < deadline else root for root in listed],
        "arguments": {root.id: context.arguments(root) for root in listed if root.args or root.kwargs},
        "names": names_of(context.store, roots[:PAGE_SIZE]),
        "more": has_more or len(roots) > PAGE_SIZE,
    }
    return Page("workflows.html", "Workflows", variables, "/workflows")


def workflow(context: PageContext, task_id: str) -> Page:
    """Show one workflow, given the id of its root, one of its steps, or a task whose handler returned steps."""
    first = parse_number(context.query_parameters("from").get("from", "1"), "from", 1, LAST_STEP)
    try:
        root = root_of(context.store, find(context, task_id))
        if root.returned is None:
            raise Refused(404, "this task is not part of a workflow")
        workflow_id = root.returned.workflow
        stages = workflows_in(context.store).stages(workflow_id)[1:]
        last = max((stage.last for stage in stages), default=0)
        samples = _sample_stages(context, workflow_id, stages[:MAX_STAGES])
        boxes = [_box(context, stage, steps) for stage, steps in zip(stages, samples, strict=False)]
        failed, is_complete = _failed_steps(context, workflow_id, list(chain(*samples)), last)
        listed = _read_steps(context, workflow_id, range(first, min(last + 1, first + PAGE_SIZE)))
        progress = with_progress(context.store, root).progress
    except (TaskNotFound, ConfigError) as error:
        raise Refused(404, str(error)) from None
    axis = axis_of(root, context.now)
    variables = {
        "root": root,
        "root_arguments": None if root.handler == ROOT else context.formatted_arguments(root),
        "partition_of": next((task for task in (root, *listed) if task.partition), None),
        "progress": progress,
        "graph": lay_out(boxes),
        "more": max(0, len(stages) - MAX_STAGES),
        "failed": failed[:MAX_FAILED],
        "more_failed": len(failed) > MAX_FAILED or not is_complete,
        "arguments": {step.id: context.arguments(step) for step in failed[:MAX_FAILED]},
        "number_of": number_of,
        "axis": axis,
        "lanes": [task_lane(f"{number_of(step.id):,}. {_function(step.handler)}", step, axis) for step in listed],
        "first": first,
        "last": last,
        "page_size": PAGE_SIZE,
    }
    return Page("workflow.html", f"Workflow {names_of(context.store, [root])[root.id]}", variables, "/workflows")


def _function(handler: str) -> str:
    return handler.rpartition(".")[2]


def _read_steps(context: PageContext, workflow: str, numbers: Sequence[int]) -> list[TaskInfo]:
    """Read steps in small pages, so that no call occupies the store for long."""
    pages = (numbers[start : start + MAX_PAGE_SIZE] for start in range(0, len(numbers), MAX_PAGE_SIZE))
    return [step for page in pages for step in tasks_of(context.store, workflow, page)]


def _sample_stages(context: PageContext, workflow: str, stages: Sequence[Stage]) -> list[list[TaskInfo]]:
    """Read the first steps of each stage. The large stages share ``COUNTED`` steps."""
    share = max(SMALL_STAGE, COUNTED // max(1, sum(len(stage.numbers) > SMALL_STAGE for stage in stages)))
    ranges = [stage.numbers[:share] for stage in stages]
    steps = iter(_read_steps(context, workflow, list(chain(*ranges))))
    return [list(islice(steps, len(numbers))) for numbers in ranges]


def _failed_steps(
    context: PageContext, workflow: str, sample: Sequence[TaskInfo], step_count: int
) -> tuple[list[TaskInfo], bool]:
    """Return the failed steps, and whether that is all of them. Those outside the sample come from an index."""
    failed = {step.id: step for step in sample if step.state is TaskState.FAILED}
    is_complete = True
    if len(sample) < step_count:
        queues = sorted((queue for queue in context.snapshot.queues if queue.dead), key=lambda queue: -queue.dead)
        own_queues = {step.queue for step in sample}
        queues.sort(key=lambda queue: queue.name not in own_queues)
        lines = [Line(queue=queue.name, state=TaskState.FAILED, limit=COUNTED, brief=True) for queue in queues]
        pages = [context.store.line(line) for line in lines[:MAX_FAILED_QUEUES]]
        is_complete = len(lines) == len(pages) and all(page.cursor is None for page in pages)
        ids = [task.id for page in pages for task in page.tasks if task.id.startswith(workflow) and number_of(task.id)]
        failed |= {step.id: step for step in context.store.get(sorted(ids)[: MAX_FAILED + 1]) if step is not None}
    return sorted(failed.values(), key=lambda step: step.id), is_complete


def _box(context: PageContext, stage: Stage, steps: Sequence[TaskInfo]) -> Box:
    states = Counter(step.state for step in steps)
    counts = ", ".join(
        f"{count:,} {'waiting' if state is TaskState.WAITING else state_name(state)}"
        for state, count in states.most_common()
    )
    worst = next(state for state in _WORST if states[state])
    worst_step = next(step for step in steps if step.state is worst)
    waiting = next((step for step in steps if not step.state.terminal and step.state is not TaskState.RUNNING), None)
    handlers = sorted({step.handler for step in steps})
    return Box(
        stage=stage,
        handler=handlers[0] if len(handlers) == 1 else f"{handlers[0]} and {len(handlers) - 1} more",
        steps=f"step {stage.first:,}" if stage.first == stage.last else f"steps {stage.first:,} to {stage.last:,}",
        looks=worst,
        counts=counts if len(steps) == len(stage.numbers) else f"{counts} of the first {len(steps):,}",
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
