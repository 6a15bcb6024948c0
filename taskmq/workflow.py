"""Workflows that are in the store: their steps, the values that steps make, and what a step waits for."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import msgspec

from taskmq.codec import Place, Returned
from taskmq.errors import ConfigError, TaskNotFound
from taskmq.ids import is_step, number_of, step_id, workflow_of
from taskmq.plural import counted
from taskmq.policy.steps import Stage, fulfils
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Inspect, Line, Store, Workflows

ROOT = "taskmq.workflow"
"""The handler of a root, which workers have built in; so their rows say that they can advance workflows."""
PAGE = 1000


def workflows_in(store: Inspect) -> Workflows:
    """The store as one that has workflows; raises ConfigError if it was written before there were any."""
    if not isinstance(store, Workflows):
        name = getattr(store, "name", type(store).__name__)
        why = getattr(store, "limitations", {}).get("workflows", "it was written for an earlier taskmq, upgrade it")
        raise ConfigError(f"the store {name} knows no workflows: {why}")
    return store


# ── values ──


def filled(store: Inspect, task: TaskInfo) -> TaskInfo:
    """The task, with the value that its steps make if it ended with one; raises TaskNotFound if a step is gone."""
    if task.returned is None or task.state is not TaskState.SUCCEEDED:
        return task
    return msgspec.structs.replace(task, result=value_of(store, task.returned))


def value_of(store: Inspect, returned: Returned) -> Any:
    """A value with the results of its steps."""
    return fill(msgspec.json.decode(returned.value), returned.places, store, returned.workflow)


def fill(value: Any, places: Sequence[Place], store: Inspect, workflow: str) -> Any:
    """Put results of a workflow's steps where they belong in a value; raises TaskNotFound if one is gone."""
    wanted = sorted({number for place in places for number in place.numbers()})
    results = {number_of(task.id): filled(store, task).result for task in tasks_of(store, workflow, wanted)}
    for place in places:
        found = [results[number] for number in place.numbers()]
        what = found[0] if isinstance(place.steps, int) else found
        if not place.path:
            return what
        at = value
        for key in place.path[:-1]:
            at = at[key]
        at[place.path[-1]] = what
    return value


def tasks_of(store: Inspect, workflow: str, numbers: Sequence[int]) -> Iterator[TaskInfo]:
    """These steps, in order; raises TaskNotFound if one is gone."""
    for start in range(0, len(numbers), PAGE):
        page = numbers[start : start + PAGE]
        for number, task in zip(page, store.get([step_id(workflow, number) for number in page]), strict=True):
            if task is None:
                raise TaskNotFound(f"step {number} of workflow {workflow} is gone: somebody has deleted its record")
            yield task


# ── the whole ──


def root_of(store: Inspect, task: TaskInfo) -> TaskInfo:
    """The task that ends with the steps of which this is one; itself, if it waits for steps, or is none.

    Raises TaskNotFound if it is gone.
    """
    if task.returned is not None or not is_step(task.id):
        return task
    stages = workflows_in(store).stages(workflow_of(task.id))
    root = store.get([stages[0].root or ""])[0] if stages else None
    if root is None:
        raise TaskNotFound(f"the workflow of step {task.id} is gone")
    return root


def steps_of(store: Store, task: TaskInfo) -> Iterator[TaskInfo]:
    """The steps that a task has returned or is the root of, in order."""
    if task.returned is not None:
        workflow = task.returned.workflow
        stages = workflows_in(store).stages(workflow)
        for step in tasks_of(store, workflow, range(1, max((stage.last for stage in stages), default=0) + 1)):
            yield filled(store, step)


def cancel_steps(store: Inspect, task_ids: Sequence[str]) -> None:
    """Cancel all steps for which these tasks wait: those of a root, and those that a handler has returned."""
    for task in store.get(task_ids):
        if task is not None and task.returned is not None:
            cancel(store, task.returned.workflow, workflows_in(store).stages(task.returned.workflow))


def cancel(store: Inspect, workflow: str, stages: Iterable[Stage]) -> None:
    """Cancel the steps of these stages, the last ones first, so that nothing becomes ready behind those that end."""
    numbers = [number for stage in stages if stage.first for number in range(stage.first, stage.last + 1)]
    for end in range(len(numbers), 0, -PAGE):
        page = [step_id(workflow, number) for number in reversed(numbers[max(0, end - PAGE) : end])]
        store.cancel(page)
        cancel_steps(store, page)


def cancel_waiting(store: Inspect, workflow: str, stages: Iterable[Stage]) -> None:
    """Cancel the steps whose turn will never come."""
    cancel(store, workflow, [stage for stage in stages if stage.waits and stage.size])


def withdraw(store: Inspect, workflow: str, *, with_root: bool) -> None:
    """Delete what was stored of a workflow before a queue was full."""
    workflows = workflows_in(store)
    stages = workflows.stages(workflow)
    if stages:
        if with_root:
            store.cancel([step_id(workflow, 0)])
            store.purge([step_id(workflow, 0)])
        cancel(store, workflow, stages)
        _delete(store, workflows, workflow, stages[-1].last)


# ── what somebody has left ──


def look_after(store: Inspect) -> None:
    """Finish what was broken off in workflows; for whoever does maintenance, every now and then."""
    if isinstance(store, Workflows):
        for workflow in store.stale_workflows(PAGE):
            _finish(store, store, workflow)


def _finish(store: Inspect, workflows: Workflows, workflow: str) -> None:
    while workflows.open_steps(workflow):
        pass
    stages = workflows.stages(workflow)
    if not stages:
        return
    root = store.get([stages[0].root or ""])[0]
    if root is None or _is_nobodys(root, workflow):
        cancel(store, workflow, stages)
        _delete(store, workflows, workflow, stages[-1].last)
    elif root.state.terminal and root.state is not TaskState.FAILED:
        if stages[0].waits:
            cancel(store, workflow, stages)
        else:
            cancel_waiting(store, workflow, stages)


def _is_nobodys(root: TaskInfo, workflow: str) -> bool:
    """Whether a worker died after it had stored the steps of a task, and before that began to wait for them."""
    if root.id == step_id(workflow, 0) or (root.returned is not None and root.returned.workflow == workflow):
        return False
    return root.state.terminal or root.returned is not None


def _delete(store: Inspect, workflows: Workflows, workflow: str, last: int) -> None:
    """Delete the records of all steps; what still runs is asked to stop, and deleted the next time."""
    left = False
    for start in range(1, last + 1, PAGE):
        ids = [step_id(workflow, number) for number in range(start, min(start + PAGE, last + 1))]
        store.purge(ids)
        left = left or any(store.get(ids))
    if not left:
        workflows.forget_workflow(workflow)


def unfinished_starts(store: Inspect, queue: str, before: int, *, quick: bool = False) -> Iterator[TaskInfo]:
    """The workflows of a queue whose caller died before all steps were stored; the first steps are stored last.

    ``quick``: only on the first page of what has waited longest.
    """
    after = None
    while True:
        found = store.line(
            Line(queue=queue, state=TaskState.WAITING, handler=ROOT, after=after, limit=PAGE, brief=True)
        )
        roots = [root for root in found.tasks if root.created_at < before]
        firsts = store.get([step_id(workflow_of(root.id), 1) for root in roots])
        yield from (root for root, first in zip(roots, firsts, strict=True) if first is None)
        after = found.cursor
        if after is None or quick:
            return


# ── why ──


def blocker(store: Inspect, workflow: str, number: int, stages: Sequence[Stage]) -> TaskInfo | None:
    """The first step that has not done what this one waits for; None: it waits for nothing."""
    first = next(stage.first for stage in reversed(stages) if stage.first <= number)
    for stage in stages[1:]:
        whens = [when for when, follower in stage.opens if follower == first]
        for task in tasks_of(store, workflow, range(stage.first, stage.last + 1)) if whens else ():
            good = task.state is TaskState.SUCCEEDED
            if not task.state.terminal or not all(fulfils(when, good) for when in whens):
                return task
    return None


def culprit(store: Inspect, task: TaskInfo) -> TaskInfo:
    """Why a step has not succeeded: itself, or the step behind which it waits for ever."""
    workflow = workflow_of(task.id)
    stages = workflows_in(store).stages(workflow)
    while task.state is TaskState.WAITING:
        before = blocker(store, workflow, number_of(task.id), stages)
        if before is None:
            break
        task = before
    return task


def waits_for(store: Inspect, task: TaskInfo) -> str:
    """What a WAITING task waits for, in words."""
    workflows = workflows_in(store)
    if task.returned is not None:
        stages = workflows.stages(task.returned.workflow)
        running = stages[0].waits if stages else 0
        return f"it ends with its workflow, of which {counted(running, 'step runs', 'steps run')} or may run"
    workflow = workflow_of(task.id)
    stages = workflows.stages(workflow)
    before = blocker(store, workflow, number_of(task.id), stages) if stages else None
    if before is None:
        return "the steps that it waited for have ended: it is its turn"
    name = f"step {number_of(before.id)}, {before.handler}"
    if before.state.terminal:
        ended = "succeeded" if before.state is TaskState.SUCCEEDED else before.state.lower()
        return f"it waits for {name}, which {ended}: taskmq workflow retry {stages[0].root}"
    left = next(stage.waits for stage in reversed(stages) if stage.first <= number_of(task.id))
    others = f" and {counted(left - 1, 'other')}" if left > 1 else ""
    return f"it waits for {name}{others}; that one is {before.state}"
