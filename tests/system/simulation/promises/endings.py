"""Hooks, parents, children, steps and Celery's results agree with the stored record of a task."""

from collections.abc import Iterator

from taskmq import TaskInfo, TaskState
from tests.system.simulation.history import STORE, History, seconds_of

MAX_REACTION_TIME = 3.0
MAX_NOTICE_TIME = 2.0
"""Seconds within which an ending has reached the records of the parent, the children and the steps."""


def an_unsuccessful_task_reaches_one_hook(history: History) -> Iterator[str]:
    """``dead`` or ``aborted`` is called for each task that ends without success, and for no other. Steps are exempt."""
    for task in history.records.values():
        hooks = {hook for hook in ("dead", "aborted") if history.observed(hook, task.id)}
        if history.was_retried(task):
            if task.state is not TaskState.SUCCEEDED and task.id[12] != "8" and not hooks:
                yield f"no hook was called for {task.id}, which was retried or skipped, and is {task.state}"
        elif task.state is TaskState.SUCCEEDED or not task.state.terminal:
            yield from (f"the hook {hook} was called for {task.id}, which is {task.state}" for hook in sorted(hooks))
        elif "dead" in hooks and task.state is not TaskState.FAILED:
            yield f"the hook dead was called for {task.id}, which is {task.state}"
        elif len(hooks) == 2:
            yield f"both hooks were called for {task.id}, which is {task.state}"
        elif not hooks and task.id[12] != "8" and task.handler != "tick":
            yield f"no hook was called for {task.id}, which is {task.state}"


def dead_is_called_for_exactly_the_attempts_that_have_failed_a_task(history: History) -> Iterator[str]:
    """The rule covers steps, and each failure of a task that an operator has retried."""
    for task in history.records.values():
        calls = {item.value for item in history.observed("dead", task.id)}
        overruled_at = None if task.state is TaskState.FAILED else task.finished_at  # by a cancel request or a deadline
        failures = {
            (entry.epoch, entry.error)
            for entry in task.attempts
            if entry.outcome == "dead" and entry.ended_at != overruled_at
        }
        if calls != failures:
            yield f"the hook dead of {task.id} was called with {calls}, but it has failed with {failures}"


def aborted_gets_a_stored_ending(history: History) -> Iterator[str]:
    for item in history.observed("aborted"):
        task = history.records.get(item.subject)
        if task is not None and item.value is not task.state and not task.replays:
            yield f"the hook aborted was told that {task.id} is {item.value}, but it is {task.state}"


def an_ending_reaches_the_parent_children_and_steps_in_time(history: History) -> Iterator[str]:
    for time, tasks in history.listings:
        settled = {task_id: task for task_id, task in tasks.items() if _has_had_time(history, task, time)}
        stopped_workflows = {
            task.returned.workflow: task
            for task in settled.values()
            if task.returned and task.state in (TaskState.CANCELLED, TaskState.EXPIRED)
        }
        for task in tasks.values():
            parent = tasks.get(task.parent or "")
            is_asleep = parent and parent.state is TaskState.RETRYING and seconds_of(parent.available_at) > time + 1
            if task.id in settled and is_asleep and parent.handler == "parent":  # others have more waits
                yield f"the parent {parent.id} still waits at {time:.3f} for {task.id}, which is {task.state}"
            is_cancelled_parent = parent and parent.id in settled and parent.state is TaskState.CANCELLED
            owner = parent if is_cancelled_parent else stopped_workflows.get(task.id[:26])
            if owner and not (task.state.terminal or task.cancel_requested or task.replays):
                yield f"{task.id} is {task.state} at {time:.3f}, although {owner.id} is {owner.state}"


def _has_had_time(history: History, task: TaskInfo, time: float) -> bool:
    """Return whether a task has ended, and an undisturbed period for the reactions has passed before ``time``."""
    if not task.state.terminal or seconds_of(task.finished_at) > time - MAX_NOTICE_TIME:
        return False
    return any(
        worker.started_at < time - MAX_NOTICE_TIME
        and time < min(worker.stop_requested_at, worker.ended_at)
        and not history.had_incident(time - MAX_NOTICE_TIME - 1, time, worker.name, STORE)
        for worker in history.workers.values()
    )


def a_child_is_cancelled_only_by_an_operator_or_with_its_parent(history: History) -> Iterator[str]:
    for child in history.records.values():
        parent = history.records.get(child.parent or "")
        if parent is None or child.state is not TaskState.CANCELLED or history.observed("cancel", child.id):
            continue
        if parent.state is not TaskState.CANCELLED:
            yield f"{child.id} was cancelled, although its parent {parent.id} is {parent.state}"


def the_result_of_a_celery_task_agrees_with_its_record(history: History) -> Iterator[str]:
    """The backend may also keep the success of an attempt that held the task, and was lost before its settle."""
    for item in history.observed("celery result"):
        task = history.records[item.subject]
        expected = {TaskState.SUCCEEDED: task.epoch, TaskState.FAILED: "FAILURE"}.get(task.state, "REVOKED")
        held_successes = {outcome.value for outcome in history.observed("celery outcome", task.id)} - {"FAILURE"}
        if item.value != expected and item.value not in held_successes:
            yield f"the backend has {item.value} for {task.id}, which is {task.state} in epoch {task.epoch}"


def each_attempt_has_its_hooks(history: History) -> Iterator[str]:
    """``before_run`` precedes each attempt, and ``after_run`` follows it unless the worker ends first."""
    for attempt in history.attempts:
        task_id, epoch = attempt.context.task_id, attempt.context.epoch
        if not any(item.value == epoch for item in history.observed("before_run", task_id)):
            yield f"before_run was not called for {attempt}"
        has_time = attempt.ended_at < attempt.worker.stop_requested_at and not history.may_have_lost_leases(
            attempt.worker
        )
        if has_time and not any(item.value == epoch for item in history.observed("after_run", task_id)):
            yield f"after_run was not called for {attempt}"


def a_parent_sees_the_stored_outcome(history: History) -> Iterator[str]:
    for item in history.observed("child outcome"):
        records = history.final_records.get(item.subject, ())
        outcomes = [(task.state, task.result and task.result["details"]) for task in records]
        was_retried = item.value[0] is TaskState.FAILED and history.observed("retry", item.subject)
        if item.value not in outcomes and not was_retried:
            yield f"the parent of {item.subject} saw {item.value}, but the child has ended with {outcomes}"


def a_cancelled_parent_cancels_its_children(history: History) -> Iterator[str]:
    """A child that has not started when its parent ends as CANCELLED never starts, after a short reaction time."""
    for child in history.records.values():
        parent = history.records.get(child.parent or "")
        if parent is None or parent.state is not TaskState.CANCELLED:
            continue
        ended_at = seconds_of(parent.finished_at)
        for attempt in history.attempts:
            is_late = attempt.context.task_id == child.id and attempt.started_at > ended_at + MAX_REACTION_TIME
            was_delayed = history.had_incident(ended_at - 1, attempt.started_at, kinds=("outage", "freeze", "cut"))
            if is_late and history.is_prompt(attempt) and not was_delayed:
                yield f"{attempt} has started although its parent {parent.id} was cancelled at {ended_at:.3f}"


def a_step_gets_the_result_before_it(history: History) -> Iterator[str]:
    """A step starts only after its dependency has succeeded, with that result, and a workflow ends as its steps do."""
    for spec in history.specs.values():
        if spec.route != "start" or spec.wrapper == "parent":
            continue
        steps = [task for task in history.records_of(spec) if task.state is TaskState.SUCCEEDED]
        starts = history.observed("next step", spec.name)
        for start in starts:
            if not steps or start.value != steps[0].result["details"] or start.time < seconds_of(steps[0].finished_at):
                yield f"the step after {spec.name} has started with {start.value}, which was not its stored result"
        roots = [history.records.get(task_id) for task_id in spec.entry_ids]
        if not starts and any(root is not None and root.state is TaskState.SUCCEEDED for root in roots):
            yield f"the workflow of {spec.name} has succeeded without its last step"


def a_cancellation_takes_effect(history: History) -> Iterator[str]:
    """After ``cancel`` has returned, the task is never claimed again."""
    for item in history.observed("cancelled"):
        attempts = [attempt for attempt in history.attempts if attempt.context.task_id == item.subject]
        for attempt in attempts:
            if attempt.started_at > item.time + MAX_REACTION_TIME and history.is_prompt(attempt):
                yield f"{attempt} has started after its cancellation at {item.time:.3f}"
        for attempt in attempts:
            notice_by = item.time + history.lease / 3 + MAX_REACTION_TIME
            is_undisturbed = not history.had_incident(item.time - 3, notice_by) and not attempt.is_batched
            has_continued = attempt.started_at < item.time and attempt.held_until > notice_by
            if attempt.spec.handler == "async_work" and is_undisturbed and has_continued:
                yield f"{attempt} still ran a heartbeat after its cancellation at {item.time:.3f}"
