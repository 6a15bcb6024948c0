"""Which task starts next: ordered partitions, priorities and the shares of queues (model.md §4 to §6 and §10)."""

from collections.abc import Iterator
from itertools import accumulate, permutations
from math import inf

from taskmq import TaskState
from tests.system.simulation.application import AGING_STEP, QUEUES
from tests.system.simulation.history import PROMPT_START_DELAY, Attempt, History, TaskSpec, seconds_of


def an_ordered_partition_starts_in_order(history: History) -> Iterator[str]:
    """Guarantees 3 and 9: a task starts only after the tasks that were acknowledged before it have ended."""
    specs = [spec for spec in history.specs.values() if "ordered_by" in spec.options]
    for earlier, later in permutations(specs, 2):
        if not _is_ahead(history, earlier, later) or not (attempts := history.attempts_of(later)):
            continue
        task_id, first_start = _entry_of(history, earlier)[0], attempts[0].started_at
        ends = [seconds_of(task.finished_at) for task in history.final_records.get(task_id, ())]
        if earlier.has("Batch") and later.has("Batch"):  # the items of one batch are settled together
            ends += [attempt.started_at for attempt in history.attempts_of(earlier)]
        if earlier.has("Replay", "Hold"):  # a listing may have missed the failure
            ends += [attempt.ended_at for attempt in history.attempts_of(earlier)]
        if first_start < min(ends, default=first_start + 1):
            yield f"{attempts[0]} has started before {earlier.name} had ended"


def an_ordered_partition_runs_one_task(history: History) -> Iterator[str]:
    attempts = [attempt for attempt in history.attempts if "ordered_by" in attempt.spec.options]
    for first, second in permutations(attempts, 2):
        is_same_partition = first.context.queue == second.context.queue
        if is_same_partition and first.started_at <= second.started_at < min(first.held_until, second.held_until):
            yield f"{second} has started alongside {first}"


def a_failure_holds_its_partition(history: History) -> Iterator[str]:
    """With default settings, nothing starts between a failure and the operator's action.

    The generated parents handle the failures of their children, which ends the hold.
    """
    for task_id, (task, *_) in history.final_records.items():
        if task.queue == "holding" and task.partition and task.state is TaskState.FAILED and not task.parent:
            actions = [item.time for item in history.observed("retry", task_id)]
            for attempt in history.attempts:
                is_held = seconds_of(task.finished_at) < attempt.started_at < min(actions, default=history.now)
                if is_held and attempt.context.queue == "holding" and attempt.started_at < attempt.held_until:
                    yield f"{attempt} has started while {task_id} held the partition"


def a_higher_priority_starts_first(history: History) -> Iterator[str]:
    """No task is claimed while an unrestricted task that ranks before it is ready in its queue."""
    first_attempts = [attempts[0] for spec in history.specs.values() if (attempts := history.attempts_of(spec))]
    for urgent, other in permutations(first_attempts, 2):
        ready_at = urgent.spec.acknowledged_at + urgent.spec.options.get("delay", 0)
        if not (_is_unrestricted(urgent) and _outranks(urgent, other, ready_at) and history.is_prompt(other)):
            continue
        if any(worker.prefetch not in (0, "auto") for worker in history.workers.values()):
            continue  # such a worker holds the urgent task until one of its slots is free
        was_overtaken = ready_at + PROMPT_START_DELAY < other.started_at < urgent.started_at - PROMPT_START_DELAY
        if urgent.context.priority == other.context.priority and _may_be_parked_before_turns(history, other):
            continue
        was_paused = any(
            (pause.kind, pause.target) == ("handler", urgent.context.handler)
            and pause.start - history.lease < other.started_at < pause.end + PROMPT_START_DELAY
            for pause in history.pauses
        )
        if was_overtaken and not was_paused and not history.had_incident(ready_at - history.lease, urgent.started_at):
            yield f"{other} has started before {urgent}"


def queues_share_by_weight(history: History) -> Iterator[str]:
    """Guarantee 5. Starts may be ahead of the order of their claims by the number of worker slots."""
    refills = history.observed("backlog")
    if not refills:
        return
    starts = [item for item in history.observed("filler") if refills[0].time + 1 < item.time < refills[-1].time]
    turns = [1 / QUEUES["heavy"].weight if item.subject == "heavy" else -1 / QUEUES["light"].weight for item in starts]
    leads = [0.0, *accumulate(turns)]
    if max(leads) - min(leads) > 2 + max(worker.slots for worker in history.workers.values()):
        yield f"one queue was {max(leads) - min(leads):.1f} turns ahead of the other"


def _entry_of(history: History, spec: TaskSpec) -> tuple[str | None, float]:
    """Return a task's id, and a time by which it was in its order. Steps, children and runs are known from listings."""
    if spec.is_direct and spec.entry_ids:
        return spec.entry_ids[0], spec.acknowledged_at
    task_ids = [task.id for task in history.records_of(spec)][:1]
    sightings = (
        (task_id, time)
        for task_id in task_ids
        for time, tasks in history.listings
        if task_id in tasks and tasks[task_id].state is not TaskState.WAITING
    )
    return next(sightings, (None, inf))


def _is_ahead(history: History, earlier: TaskSpec, later: TaskSpec) -> bool:
    if earlier.options["queue"] != later.options["queue"] or "delay" in earlier.options:
        return False
    is_same_priority = earlier.options.get("priority") == later.options.get("priority")
    return is_same_priority and _entry_of(history, earlier)[1] < later.submitted_at


def _is_unrestricted(attempt: Attempt) -> bool:
    spec = attempt.spec
    has_restriction = spec.limit or attempt.context.partition or spec.has("NewHandler", "FarFuture", "Batch")
    was_handed_back = attempt.context.epoch > 1
    return spec.is_direct and not has_restriction and not was_handed_back and not spec.has("KeyUntilStarted")


def _may_be_parked_before_turns(history: History, attempt: Attempt) -> bool:
    """Return whether a partition arrived while a task with a limit waited. Its turn at the key then counts first."""
    return bool(attempt.spec.limit) and any(
        other.context.partition
        and other.context.queue == attempt.context.queue
        and attempt.spec.submitted_at < other.spec.acknowledged_at + other.spec.options.get("delay", 0)
        and other.spec.acknowledged_at < attempt.started_at
        for other in history.attempts
    )


def _outranks(urgent: Attempt, other: Attempt, ready_at: float) -> bool:
    if urgent.context.queue != other.context.queue:
        return False
    levels = urgent.context.priority - other.context.priority
    if urgent.context.queue == "aging":
        return not other.context.partition and ready_at - levels * AGING_STEP < other.spec.submitted_at
    is_older = other.spec.is_direct and urgent.spec.acknowledged_at < other.spec.submitted_at
    return levels > 0 or (levels == 0 and is_older and not other.context.partition)
