"""Find the steps that react to a step's failure, such as the refund after a failed booking.

These *follow-up steps* depend on the failed step through ``failed(…)`` or ``ended(…)``, or in the same way on a step
that the failure keeps from running. A *stage* is a group of steps with equal dependencies.
"""

from collections import defaultdict
from collections.abc import Iterable
from contextlib import suppress
from functools import cache

from taskmq._jobs.endings.owner_chains import is_inner_step
from taskmq._jobs.workflows.blockers import WorkflowView, in_ordered_partition
from taskmq._model.ids import number_of, workflow_of
from taskmq._rules.workflow import Stage, blocked_by
from taskmq._stores.base import Store
from taskmq.errors import ConfigError
from taskmq.state import TaskInfo, TaskState


def follow_up_orders(view: WorkflowView, stage: Stage) -> set[tuple[str, str | None]]:
    """Return the queue and order of each follow-up step of a stage, and of each step that comes after one."""
    firsts = _follow_up_firsts(view, stage, "failed", "ended")
    numbers: list[int] = []
    for follower in view.stages[1:]:
        if follower.first in firsts:
            firsts.update(first for _, first in follower.opens)
            numbers += follower.numbers
    steps = (step for _, step in view.read(numbers) if step is not None and step.state is not TaskState.CANCELLED)
    return {(step.queue, step.partition) for step in steps if in_ordered_partition(step)}


def compensated_ids(store: Store, failed_tasks: Iterable[TaskInfo]) -> set[str]:
    """Return the ids of the steps among these for whose failure a step after ``failed(…)`` has begun.

    The stages show that such a step was due, so the answer stays the same if its record is deleted.
    """

    @cache
    def view_of(workflow: str) -> WorkflowView:
        return WorkflowView(store, workflow)

    @cache
    def has_begun(workflow: str, first: int) -> bool:
        view = view_of(workflow)
        stage = view.stage_of(first)
        return not stage.waits and any(step is None or step.epoch for _, step in view.read(stage.numbers))

    @cache
    def has_failure_edges(workflow: str) -> bool:
        return any(when == "failed" for stage in view_of(workflow).stages for when, _ in stage.opens)

    @cache
    def is_compensated(workflow: str, first: int) -> bool:
        view = view_of(workflow)
        return any(has_begun(workflow, number) for number in _follow_up_firsts(view, view.stage_of(first), "failed"))

    with suppress(ConfigError):  # a server does not show the stages to every token
        return {
            task.id
            for task in failed_tasks
            if is_inner_step(task.id)
            and has_failure_edges(workflow := workflow_of(task.id))
            and is_compensated(workflow, view_of(workflow).stage_of(number_of(task.id)).first)
        }
    return set()


def begun_follow_ups(store: Store, failed_tasks: Iterable[TaskInfo]) -> list[TaskInfo]:
    """Return the follow-up steps of the steps among these that have begun."""
    numbers_by_workflow = defaultdict[str, list[int]](list)
    for task in failed_tasks:
        if is_inner_step(task.id):
            numbers_by_workflow[workflow_of(task.id)].append(number_of(task.id))
    steps: list[TaskInfo] = []
    for workflow, numbers in numbers_by_workflow.items():
        view = WorkflowView(store, workflow)
        stages = {(stage := view.stage_of(number)).first: stage for number in numbers} if view.stages else {}
        firsts = {first for stage in stages.values() for first in _follow_up_firsts(view, stage, "failed", "ended")}
        follow_ups = view.read(number for first in sorted(firsts) for number in view.stage_of(first).numbers)
        steps += [step for _, step in follow_ups if step is not None and step.epoch]
    return steps


def _follow_up_firsts(view: WorkflowView, stage: Stage, *conditions: str) -> set[int]:
    stages = (stage, *blocked_by(view.stages, stage.first))
    return {first for source in stages for when, first in source.opens if when in conditions}
