"""The life of a worker: it survives every incident of the store, and stops in time and in order."""

from collections import Counter
from collections.abc import Iterator
from math import inf

from tests.system.simulation.history import STORE, History

MAX_SHUTDOWN_OVERRUN = 6.0
"""Seconds after the grace period: to stop the handlers, settle, and join the threads and the event loop."""


def no_thread_dies(history: History) -> Iterator[str]:
    yield from (
        f"{worker.name} has stopped with {worker.error!r}" for worker in history.workers.values() if worker.error
    )
    yield from (f"the thread {name} has ended with {error!r}" for name, error in history.escaped_errors)


def a_shutdown_ends_in_time(history: History) -> Iterator[str]:
    for worker in history.workers.values():
        duration = min(worker.ended_at, history.now) - worker.stop_requested_at
        was_frozen = history.had_incident(worker.stop_requested_at, worker.ended_at, worker.name, kinds=("freeze",))
        if duration > history.grace + MAX_SHUTDOWN_OVERRUN and not was_frozen:
            yield f"{worker.name} took {duration:.1f} s to stop"


def a_stopped_worker_holds_no_task(history: History) -> Iterator[str]:
    """Guarantee 9: tasks that are handed back are available immediately, without waiting for their leases."""
    for worker in history.workers.values():
        had_contact = not history.had_incident(worker.stop_requested_at - 3, worker.ended_at, worker.name, STORE)
        if worker.tasks_left_running and had_contact:
            yield f"{worker.name} has stopped without settling {worker.tasks_left_running}"


def a_stopping_worker_starts_no_task(history: History) -> Iterator[str]:
    for attempt in history.attempts:
        requested_at = attempt.worker.stop_requested_at
        if attempt.started_at > requested_at + 1 and history.is_prompt(attempt):
            yield f"{attempt} has started after the request to stop at {requested_at:.3f}"


def a_worker_without_prefetch_holds_one_task_per_slot(history: History) -> Iterator[str]:
    for time, tasks in history.running_tasks:
        counts = Counter(task.worker for task in tasks if task.handler != "batch_work")
        for worker in history.workers.values():
            is_exceeded = worker.prefetch == 0 and counts[worker.name] > worker.slots
            if is_exceeded and not history.had_incident(time - history.lease, time, worker.name, STORE):
                yield f"{worker.name} has {worker.slots} slots, but held {counts[worker.name]} tasks at {time:.3f}"


def a_timeout_reaches_its_handler(history: History) -> Iterator[str]:
    for attempt in history.attempts:
        limit = attempt.spec.options.get("timeout") or attempt.spec.options.get("soft_timeout") or inf
        end = min(attempt.ended_at, attempt.worker.ended_at, history.now)
        if end - attempt.started_at > limit + 2 and not history.had_incident(attempt.started_at, end):
            yield f"{attempt} has run for {end - attempt.started_at:.1f} s with a timeout of {limit} s"


def a_resource_is_open_while_it_is_used(history: History) -> Iterator[str]:
    for worker in history.workers.values():
        events = [item for item in history.observed("resource") if item.process == worker.name]
        steps = list(dict.fromkeys(item.value for item in events))
        if steps != [step for step in ("opened", "used", "closed") if step in steps] or "used" in steps[:1]:
            yield f"the resource of {worker.name} was {', '.join(steps)}"
        yield from (f"{worker.name} has used the resource of {e.subject}" for e in events if e.subject != worker.name)
