"""Every accepted task runs, and runs again only for a reason (model.md §2, §7 and §10)."""

from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise
from math import inf

from taskmq import TaskInfo, TaskState
from taskmq._jobs.long_tasks.store_access import MAX_RETRY_DELAY
from tests.system.simulation.application import RETRY, TICK_INTERVAL
from tests.system.simulation.history import PROMPT_START_DELAY, STORE, Attempt, History, TaskSpec, seconds_of, spec_name

LONG_TASK_FEATURES = ("Checkpoints", "Cursor", "Sleep", "Messages", "SlowMessage", "Topics")


def no_task_is_lost(history: History) -> Iterator[str]:
    """Guarantee 1: an acknowledged task has finished or is still stored."""
    erased_ids = {task_id for item in history.observed("erase") for task_id in item.value}
    for spec in history.specs.values():
        yield from (f"{spec.name} has no record" for task_id in spec.entry_ids if task_id not in history.records)
        if spec.acknowledged_at < inf and not any(spec_name(task) == spec.name for task in history.records.values()):
            yield f"{spec.name} was acknowledged, but no task has its arguments"
    for task in history.records.values():
        if task.id not in history.stored_ids and task.id not in erased_ids:
            if not task.state.terminal:
                yield f"{task.id} has disappeared in the state {task.state}"
                continue
            delete_at = history.final_records[task.id][-1].delete_at  # the check of its job postpones the later ones
            if delete_at is not None and seconds_of(delete_at) > history.now and not _is_step(task):
                yield f"{task.id} was deleted before the end of its retention"


def every_task_finishes(history: History) -> Iterator[str]:
    """Once the incidents are over and the obstacles are removed, no task waits forever."""
    for item in history.observed("unfinished"):
        yield f"{item.subject} has not finished: {item.value}"


def a_task_ends_as_its_handler_decides(history: History) -> Iterator[str]:
    """A task fails, expires or is cancelled only for a cause in that task, or because its workers were lost."""
    for spec in history.specs.values():
        for task in history.records_of(spec):
            was_lost = task.state is TaskState.FAILED and any(item.outcome == "lease expired" for item in task.attempts)
            has_lost_wrapper = not spec.is_direct and any(map(history.may_have_lost_leases, history.workers.values()))
            state = TaskState.EXPIRED if task.reason == "expired" else task.state  # it was failing in an order
            if state.terminal and state not in spec.endings and not was_lost and not has_lost_wrapper:
                yield f"{spec.name} has ended {task.state}: {task.reason}: {task.error}"


def one_delivery_succeeds(history: History) -> Iterator[str]:
    """Guarantee 2: a stored result is that of the task's last attempt, and never changes."""
    for spec in history.specs.values():
        for task in history.records_of(spec):
            if task.state is not TaskState.SUCCEEDED:
                continue
            attempts = [attempt for attempt in history.attempts_of(spec) if attempt.has_succeeded]
            sources = [attempt for attempt in attempts if attempt.result.details == task.result["details"]]
            epochs = {attempt.context.epoch for attempt in sources}  # two tasks can return the same details
            if not sources:
                yield f"{spec.name} has succeeded with a result that no attempt has returned: {task.result}"
            elif not spec.has("Batch", "Completion") and task.epoch not in epochs:
                yield f"{sources[0]} has stored its result, although the task was claimed again"


def a_finished_task_stays_finished(history: History) -> Iterator[str]:
    """Guarantee 4: only an operator's retry starts a finished task again, or changes its record."""
    for task_id, records in history.final_records.items():
        first = records[0]
        if first.state is TaskState.FAILED and history.was_retried(first):
            continue
        if len(records) > 1 or history.records[task_id].state is not first.state:
            yield f"{task_id} has changed from {first.state} to {history.records[task_id].state}"
        for attempt in _attempts_by_task(history).get(task_id, ()):
            if seconds_of(first.finished_at) < attempt.started_at < attempt.held_until:
                yield f"{attempt} has started after the task had ended {first.state}"


def a_success_is_repeated_only_after_a_crash(history: History) -> Iterator[str]:
    """A handler that has returned runs again only if its worker lost the lease, or interrupted it in a shutdown."""
    for attempts in _attempts_by_task(history).values():
        for earlier, later in pairwise(attempts):
            worker = earlier.worker
            was_interrupted = earlier.ended_at >= worker.stop_requested_at + history.grace
            has_ended = earlier.ended_at <= later.started_at
            if was_interrupted or (has_ended and not earlier.has_succeeded):
                continue
            if not history.may_have_lost_leases(worker) and not _is_stale(later):
                yield f"{later} repeats {earlier}, although that worker kept its lease"
            elif later.started_at < earlier.lease_until and not _is_stale(later):
                if _was_writing_after_grace(history, earlier):  # the worker has handed the task back
                    continue
                yield f"{later} has started before the lease of {earlier} had ended"


def _was_writing_after_grace(history: History, attempt: Attempt) -> bool:
    """Return whether an outage kept a long task from storing its last values before the grace period ended."""
    worker, context = attempt.worker, attempt.context
    grace_end = worker.stop_requested_at + history.grace
    if not (attempt.spec.has("Stream", *LONG_TASK_FEATURES) and grace_end < worker.ended_at):
        return False
    has_finished = any(
        item.value == context.epoch and item.time < grace_end for item in history.observed("after_run", context.task_id)
    )
    return not has_finished and history.had_incident(
        grace_end - MAX_RETRY_DELAY, grace_end, STORE, worker.name, kinds=("outage", "cut")
    )


def a_lease_expires_only_with_its_worker(history: History) -> Iterator[str]:
    """An outage of the store, a lost response or a shutdown costs no task an attempt."""
    if any(map(history.may_have_lost_leases, history.workers.values())):
        return
    for task in history.records.values():
        if any(entry.outcome == "lease expired" for entry in task.attempts):
            yield f"the lease of {task.id} has expired, although no worker was lost"


def attempts_are_bounded(history: History) -> Iterator[str]:
    """A task starts at most ``max_attempts`` times, unless it defers, is interrupted or is retried by an operator."""
    for attempts in _attempts_by_task(history).values():
        spec = attempts[0].spec
        limit = spec.options.get("retry", RETRY).max_attempts
        if spec.has("Deferral", "Replay", "Hold", *LONG_TASK_FEATURES):
            continue
        if limit > 1:  # the store may not know that such an attempt has started, but it knows each reported failure
            attempts = [item for item in attempts if item.worker.stop_requested_at + history.grace > item.ended_at]
            attempts = [item for item in attempts if not history.may_have_lost_leases(item.worker)]
        if len(attempts) > limit:
            yield f"{spec.name} has started {len(attempts)} times with max_attempts={limit}"


def a_crashing_task_uses_its_attempts(history: History) -> Iterator[str]:
    """A task kills workers once per attempt, once unnoticed, and once for each task that is blamed in its place."""
    lost_tasks = [
        task for task in history.records.values() if any(entry.outcome == "lease expired" for entry in task.attempts)
    ]
    for task_id, attempts in _attempts_by_task(history).items():
        spec = attempts[0].spec
        if spec.has("CrashesWorker") and not history.observed("retry"):
            crash_count = len({attempt.worker.name for attempt in attempts if attempt.worker.ended_at < inf})
            blamed_count = sum(task.id != task_id for task in lost_tasks)
            if crash_count > spec.options["retry"].max_attempts + 1 + blamed_count:
                yield f"{spec.name} has killed {crash_count} workers, and {blamed_count} other tasks were blamed"


def no_task_starts_early(history: History) -> Iterator[str]:
    """Delays, the delays of retries, schedules and sleeps are never cut short."""
    for attempts in _attempts_by_task(history).values():
        spec = attempts[0].spec
        was_run_now = bool(history.observed("run now", spec.name))
        if attempts[0].started_at < spec.submitted_at + spec.options.get("delay", 0) and not was_run_now:
            yield f"{attempts[0]} has started before its delay had passed"
        for earlier, later in pairwise(attempts):
            is_retry = spec.has("Retries") and isinstance(earlier.error, OSError)
            was_reported = earlier.ended_at < min(earlier.lease_until, earlier.worker.stop_requested_at)
            is_early = later.started_at < earlier.ended_at + RETRY.base
            if is_retry and was_reported and is_early and not history.may_have_lost_leases(earlier.worker):
                yield f"{later} has started before the delay of its retry had passed"
    for item in history.observed("tick"):
        if item.time < seconds_of(item.value):
            yield f"the tick {item.value} has started early"


def an_expired_task_never_starts(history: History) -> Iterator[str]:
    for attempts in _attempts_by_task(history).values():
        first, spec = attempts[0], attempts[0].spec
        is_late = first.started_at > spec.acknowledged_at + spec.options.get("expires", inf) + PROMPT_START_DELAY
        is_first = first.context.attempt == 1  # after a crash, the store may assume that an earlier attempt started
        if is_late and is_first and spec.is_direct and not history.had_incident(0, first.started_at, first.worker.name):
            yield f"{first} has started after its expiry"


def one_key_is_one_task(history: History) -> Iterator[str]:
    """Guarantee 7. A repeated call with the same message, a child and a returned step are one task too."""
    for spec in history.specs.values():
        freed_ids = _ids_that_freed_the_key(history, spec) if spec.has("IdempotencyKey") else set()
        if spec.has("IdempotencyKey") and len(set(spec.entry_ids) - freed_ids) > 1:
            yield f"the key of {spec.name} has given the ids {spec.entry_ids}"
        task_count = sum(task.id not in freed_ids for task in history.records_of(spec))
        if not spec.has("KeyUntilStarted", "Debouncing") and task_count > 1:
            yield f"{spec.name} has become {task_count} tasks"


def _ids_that_freed_the_key(history: History, spec: TaskSpec) -> set[str]:
    """Return the tasks that were cancelled or have expired before their first start."""
    started_ids = {attempt.context.task_id for attempt in history.attempts_of(spec)}
    tasks = filter(None, map(history.records.get, spec.entry_ids))
    return {task.id for task in tasks if task.state in (TaskState.CANCELLED, TaskState.EXPIRED)} - started_ids


def the_last_debounced_call_runs(history: History) -> Iterator[str]:
    for spec in history.specs.values():
        revisions = [attempt.item.details.get("revision") for attempt in history.attempts_of(spec)]
        has_succeeded = all(task.state is TaskState.SUCCEEDED for task in history.records_of(spec))
        if spec.has("Debouncing") and len(spec.entry_ids) == 2 and has_succeeded and 1 not in revisions:
            yield f"{spec.name} has run only with the revisions {revisions}"


def a_replaced_task_never_starts(history: History) -> Iterator[str]:
    """Only a task that a worker has claimed before the replacement can run."""
    for item in history.observed("replaced"):
        late_starts = [start for start in history.observed("replaceable began", item.subject) if start.time > item.time]
        if len(late_starts) > (item.value is TaskState.RUNNING):
            yield f"{item.subject} has started after it was replaced at {item.time:.3f}, when it was {item.value}"


def a_rolled_back_task_never_exists(history: History) -> Iterator[str]:
    for task in history.records.values():
        if spec_name(task) is not None and task.args[0].get("details", {}).get("rolled_back"):
            yield f"{spec_name(task)} was stored by a transaction that was rolled back"


def a_tick_is_one_task(history: History) -> Iterator[str]:
    """Guarantee 8. With ``misfire="all"``, no tick between the first and the last is missing."""
    ticks = sorted(seconds_of(task.tick.at) for task in history.records.values() if task.handler == "tick")
    for earlier, later in pairwise(ticks):
        if later - earlier != TICK_INTERVAL:
            yield f"the tick at {earlier:g} s is followed by one at {later:g} s"


def _attempts_by_task(history: History) -> dict[str, list[Attempt]]:
    """Group the attempts in the order of their claims. A batch's items share one context, so omit them."""
    attempts_by_task = defaultdict(list)
    for attempt in sorted(history.attempts, key=lambda attempt: attempt.context.epoch):
        if not attempt.is_batched:
            attempts_by_task[attempt.context.task_id].append(attempt)
    return attempts_by_task


def _is_stale(attempt: Attempt) -> bool:
    """Return whether the worker was frozen between its check of the lease and the handler's first statement."""
    return attempt.started_at >= attempt.lease_until


def _is_step(task: TaskInfo) -> bool:
    return task.id[12] == "8"  # the UUID's version
