"""Checkpoints, cursors, sleeps, messages and events (model.md §14)."""

from collections import Counter
from collections.abc import Iterator

from taskmq import TaskState
from tests.system.simulation.features import POSTS, ROW_COUNT, SLEEP_TIME
from tests.system.simulation.history import History
from tests.system.simulation.operators import APPROVAL


def a_stored_step_never_runs_again(history: History) -> Iterator[str]:
    """Once ``checkpoint`` has returned, no later delivery calls its function, and all get the same value."""
    first_returns = {}
    for item in history.observed("step returned"):
        step, value = item.value
        if first_returns.setdefault((item.subject, step), item).value[1] != value:
            yield f"the step {step} of {item.subject} has two values"
    for item in history.observed("step called"):
        step, attempt = item.value
        first_return = first_returns.get((item.subject, step))
        if first_return is not None and first_return.time < item.time < attempt.held_until:
            yield f"{attempt} has called the stored step {step}"


def a_cursor_skips_and_repeats_nothing(history: History) -> Iterator[str]:
    """Every row is handled, and a row is handled again only after a crash or the end of a grace period."""
    for spec in history.specs.values():
        attempts = history.attempts_of(spec)
        was_cut_short = any(
            history.may_have_lost_leases(item.worker) or item.ended_at > item.worker.stop_requested_at + history.grace
            for item in attempts
        )
        for task in history.records_of(spec):
            counts = Counter(item.value for item in history.observed("row", task.id))
            is_wrong = set(counts) != set(range(ROW_COUNT)) or (max(counts.values()) > 1 and not was_cut_short)
            if spec.has("Cursor") and task.state is TaskState.SUCCEEDED and is_wrong:
                yield f"{spec.name} has handled its rows this often: {dict(counts)}"


def a_sleep_lasts_its_time(history: History) -> Iterator[str]:
    for item in history.observed("woke"):
        first_start = min(attempt.started_at for attempt in history.attempts if attempt.context.task_id == item.subject)
        if item.time < first_start + SLEEP_TIME:
            yield f"{item.subject} has woken after {item.time - first_start:.3f} s"


def messages_arrive_unchanged_and_in_order(history: History) -> Iterator[str]:
    for kind, expected_value in (("received", APPROVAL), ("posts", POSTS)):
        for item in history.observed(kind):
            if item.value != expected_value:
                yield f"{item.subject} has received {item.value}"


def one_transaction_completes_a_task(history: History) -> Iterator[str]:
    """After a commit with ``complete``, the task has succeeded and does not run again."""
    for task_id, count in Counter(item.subject for item in history.observed("completed")).items():
        if count > 1 or history.records[task_id].state is not TaskState.SUCCEEDED:
            yield f"{task_id} was completed {count} times, and is {history.records[task_id].state}"


def a_generated_handler_follows_the_replay_rule(history: History) -> Iterator[str]:
    """Its observer has found no fault, it fails only with a planned error, and only a crash repeats a row."""
    for task in history.generated_tasks.values():
        record, faults = history.records[task.task_id], dict(task.faults)
        if record.state is TaskState.FAILED and not task.was_cut_short:
            is_expected = task.program.catches or "try_again" in record.error
            if not (is_expected and record.error.startswith(("StepError", "TaskFailed"))):
                faults["error"] = record.error
        if max(task.rows.values(), default=0) > 1 and not task.was_cut_short:
            faults["cursor"] = f"rows were handled this often: {dict(task.rows)}"
        if faults:
            yield f"{task.task_id} (program {task.number}): {faults}\n{task.body}{' | '.join(task.trace)}"
