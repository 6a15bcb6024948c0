"""The values that travel with a task arrive, and secrets do not."""

from collections.abc import Iterator

from taskmq import TaskState
from tests.system.simulation.application import SECRET
from tests.system.simulation.history import History, seconds_of, spec_name


def a_handler_gets_the_values_of_its_call(history: History) -> Iterator[str]:
    for attempt in history.attempts:
        spec, context = attempt.spec, attempt.context
        checks = {
            "Headers": context.headers.get("request") == spec.name,
            "Tags": f"customer:{spec.name}" in context.tags,
            "ExternalId": (context.external_id, context.attachment) == (f"external-{spec.name}", "note"),
            "Priority": context.priority == spec.options.get("priority"),
            "Encryption": getattr(attempt.item, "secret", None) == SECRET,
            "NewArguments": not attempt.has_succeeded or "page" in attempt.item.details,
        }
        if not attempt.is_batched:
            yield from (f"{attempt} lacks its {name}" for name, holds in checks.items() if spec.has(name) and not holds)


def the_output_of_a_successful_task_is_stored(history: History) -> Iterator[str]:
    """Its result, events, log and progress can be read, and its tag and external id find it."""
    for item in history.observations:
        task = history.records.get(item.subject)
        name = task and spec_name(task)
        expected_values = {"events": name, "log": f"working on {name}", "found by tag": item.subject}
        expected_values["found by id"] = item.subject
        is_excused = item.kind == "log" and history.had_incident(0, history.now)  # a log is stored without retries
        if item.kind in expected_values and expected_values[item.kind] not in item.value and not is_excused:
            yield f"{name} has succeeded, but its {item.kind} gives {item.value}"
        if item.kind == "result" and (item.value.name, getattr(item.value, "secret", SECRET)) != (name, SECRET):
            yield f"{name} has the result {item.value}"
    for spec in history.specs.values():
        for task in history.records_of(spec):
            if spec.has("Progress") and task.state is TaskState.SUCCEEDED and task.progress is None:
                yield f"{spec.name} has succeeded without its progress"


def secrets_are_not_shown(history: History) -> Iterator[str]:
    """No record has an encrypted value in plaintext, and no search finds a hidden value."""
    yield from (f"{task.id} shows an encrypted value" for task in history.records.values() if SECRET in repr(task))
    yield from (f"a search finds a password in {item.value}" for item in history.observed("search") if item.value)


def a_failed_task_has_its_own_retention(history: History) -> Iterator[str]:
    """``failed_retention`` decides when a FAILED task is deleted, and has no effect on any other task."""
    for spec in history.specs.values():
        period = spec.entry_options.get("failed_retention")
        for task in filter(None, map(history.records.get, spec.entry_ids if period else ())):
            if task.delete_at is not None:
                retention = round(seconds_of(task.delete_at) - seconds_of(task.finished_at))
                if (retention == period) != (task.state is TaskState.FAILED):
                    yield f"{task.id} is kept for {retention} s as {task.state}, with a failed_retention of {period} s"


def deleted_tasks_are_gone(history: History) -> Iterator[str]:
    """Erasing leaves no task of the customer, and maintenance deletes a record soon after its retention."""
    for item in history.observed("left after erasing"):
        if item.value:
            yield f"erasing {item.subject} has left {[task.id for task in item.value]}"
    last_incident = max((incident.end for incident in history.incidents), default=0.0)
    for task_id in history.stored_ids:
        delete_at = history.records[task_id].delete_at
        if delete_at is not None and max(seconds_of(delete_at), last_incident) + 30 < history.now:
            yield f"{task_id} is still stored {history.now - seconds_of(delete_at):.0f} s after its retention"
