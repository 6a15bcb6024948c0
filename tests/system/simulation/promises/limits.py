"""Guarantee 6: no limit is exceeded, however many workers claim (model.md §8)."""

from collections.abc import Iterator

from taskmq._handlers.control_flow import Defer, Suspended
from tests.system.simulation.application import MAX_RUNNING, RATE
from tests.system.simulation.features import BUDGET, COST, report_cost
from tests.system.simulation.history import PROMPT_START_DELAY, Attempt, History


def no_concurrency_limit_is_exceeded(history: History) -> Iterator[str]:
    """The limits of a key, a queue, each partition and each worker."""
    groups: dict[str, list[Attempt]] = {}
    for attempt in history.attempts:
        spec, queue = attempt.spec, attempt.context.queue
        names = ["the key slots"] * (spec.limit.get("key") == "slots") + ["the queue capped"] * (queue == "capped")
        for name in names + [f"the partition acme of {queue}"] * spec.has("ParallelPartition"):
            groups.setdefault(name, []).append(attempt)
    for name, attempts in groups.items():
        yield from _excess(history, name, attempts, MAX_RUNNING)
    for worker in history.workers.values():
        attempts = [attempt for attempt in history.attempts if attempt.worker is worker]
        yield from _excess(history, worker.name, attempts, worker.slots)


def no_rate_or_budget_is_exceeded(history: History) -> Iterator[str]:
    starts = [attempt for attempt in history.attempts if history.is_prompt(attempt)]
    for name, count, period, attempts in (
        ("the rate of the key", RATE.count, RATE.per, [item for item in starts if item.spec.has("RateLimit")]),
        ("the rate of the queue", RATE.count, RATE.per, [item for item in starts if item.context.queue == "paced"]),
        ("the budget", BUDGET // COST, 1.0, [item for item in starts if item.spec.has("Budget")]),
    ):
        is_budget = name == "the budget"
        for index, last in enumerate(attempts):
            counted_attempts = [item for item in attempts[:index] if not (is_budget and _is_refunded(item, last))]
            first = counted_attempts[-count] if len(counted_attempts) >= count else None
            if first and last.started_at - first.started_at < period - PROMPT_START_DELAY:
                yield f"{name} allows {count} starts in a period, but there were more from {first} to {last}"


def _is_refunded(attempt: Attempt, later_attempt: Attempt) -> bool:
    """Return whether an attempt has ended before a later one, and costs nothing because it has only waited."""
    has_only_waited = isinstance(attempt.error, Suspended | Defer) and report_cost not in attempt.spec.first_actions
    return has_only_waited and attempt.ended_at <= later_attempt.started_at


def nothing_paused_is_claimed(history: History) -> Iterator[str]:
    for pause in history.pauses:
        for attempt in history.attempts:
            context = attempt.context
            partition = context.partition if context.queue == "work" else None
            name = {"queue": context.queue, "limit": attempt.spec.limit.get("key"), "partition": partition}.get(
                pause.kind
            )
            is_during_pause = pause.start + PROMPT_START_DELAY < attempt.started_at < pause.end
            if name == pause.target and is_during_pause and history.is_prompt(attempt):
                yield f"{attempt} has started while the {pause.kind} {name} was paused"


def a_paused_handler_starts_no_task(history: History) -> Iterator[str]:
    for pause in (pause for pause in history.pauses if pause.kind == "handler"):
        for attempt in history.attempts:
            is_during_pause = pause.start + PROMPT_START_DELAY < attempt.started_at < pause.end
            if attempt.context.handler == pause.target and is_during_pause and history.is_prompt(attempt):
                yield f"{attempt} has started while its handler was paused"


def a_later_queue_starts_no_paused_customer(history: History) -> Iterator[str]:
    pause_ends = {pause.target: pause.end for pause in history.pauses if pause.kind == "customer"}
    for attempt in history.attempts:
        if attempt.started_at < pause_ends.get(attempt.context.customer, 0):
            yield f"{attempt} has started in a queue that was created after its customer was paused"


def _excess(history: History, name: str, attempts: list[Attempt], limit: int) -> Iterator[str]:
    for attempt in attempts:
        time = attempt.started_at
        running = [other for other in attempts if other.started_at <= time < other.held_until]
        if len(running) > limit:
            yield f"{name} allows {limit} tasks, but {attempt} has started alongside {running[0]}"
