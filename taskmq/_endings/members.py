"""Find the steps and children of tasks, with few store calls for many tasks."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import TypeGuard

import msgspec

from taskmq._long_tasks.child_outcomes import child_ids_in
from taskmq._long_tasks.entries import FAILED_CHILDREN, parse_entry
from taskmq._utils.ids import step_id
from taskmq._utils.paging import pages_of
from taskmq._workflows.blockers import WorkflowView
from taskmq._workflows.runtime import PAGE
from taskmq.policy.checkpoints import HAS_CHILDREN
from taskmq.state import TaskInfo, TaskState
from taskmq.transport.base import Inspect
from taskmq.transport.markers import supports
from taskmq.transport.protocols.checkpoints import stored_values
from taskmq.transport.protocols.large_workflows import CountsSteps


def step_counts(store: Inspect, workflows: Sequence[str]) -> dict[str, int]:
    """Return the number of steps of each workflow."""
    if not supports(store, CountsSteps):
        return {workflow: WorkflowView(store, workflow).step_count for workflow in workflows}
    counts = (count for page in pages_of(workflows, PAGE) for count in store.count_steps(page))
    return dict(zip(workflows, counts, strict=True))


def step_ids_of(workflow: str, count: int) -> list[str]:
    """Return the ids of the steps of a workflow that has this many."""
    return [step_id(workflow, number) for number in range(1, count + 1)]


def child_ids_by_parent(store: object, task_ids: Sequence[str]) -> dict[str, list[str]]:
    """Return the ids of the children of each of these tasks that has spawned any."""
    return {
        task_id: sorted(child_ids_in(stored_values(store, [task_id])[0]))  # Redis returns the values in random order
        for page in pages_of(task_ids, PAGE)
        for task_id, has_children in zip(page, stored_values(store, page, HAS_CHILDREN), strict=True)
        if has_children
    }


def children_of(store: object, task_ids: Sequence[str]) -> list[str]:
    """Return the ids of the children that these tasks have spawned."""
    return [child_id for child_ids in child_ids_by_parent(store, task_ids).values() for child_id in child_ids]


def failed_children_of(store: Inspect, task_ids: Sequence[str]) -> list[TaskInfo]:
    """Return the failed children that have made these tasks fail, and in turn the children that made those fail."""
    children: dict[str, TaskInfo] = {}
    while task_ids:
        lists = _failed_child_lists(store, task_ids)
        generation = _listed_children(store, lists, filter(_has_failed, store.get(list(lists)) if lists else ()))
        task_ids = [child.id for child in generation if child.id not in children]
        children |= {child.id: child for child in generation}
    return list(children.values())


def unhandled_failed_children(store: Inspect, task: TaskInfo) -> list[TaskInfo]:
    """Return the children whose failures have ended the task's last attempt, and that have not been retried since."""
    return _listed_children(store, _failed_child_lists(store, [task.id]), [task])


def _failed_child_lists(store: Inspect, task_ids: Sequence[str]) -> dict[str, tuple[int, list[str]]]:
    """Return the epoch and the children's ids for each task that a child's failure has interrupted."""
    return {
        task_id: msgspec.json.decode(parse_entry(text).value, type=tuple[int, list[str]])
        for task_id, values in zip(task_ids, stored_values(store, task_ids, FAILED_CHILDREN), strict=True)
        for text in values.values()
    }


def _listed_children(
    store: Inspect, lists: Mapping[str, tuple[int, list[str]]], parents: Iterable[TaskInfo]
) -> list[TaskInfo]:
    current_lists = (lists[task.id][1] for task in parents if task.id in lists and lists[task.id][0] == task.epoch)
    child_ids = list(chain.from_iterable(current_lists))
    return list(filter(_has_failed, store.get(child_ids) if child_ids else ()))


def _has_failed(task: TaskInfo | None) -> TypeGuard[TaskInfo]:
    return task is not None and task.state is TaskState.FAILED
