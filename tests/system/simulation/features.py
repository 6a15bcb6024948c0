"""The features from which a seed composes its tasks: those of ``tests/system/pairs``, under the same names, and more.

A feature is a function that changes a ``TaskSpec``. It may add actions for the handler, which get the run, the calls
and the attempt, and follow-ups for an operator, which get an ``Operator`` and the spec.
"""

import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from itertools import combinations
from random import Random

from taskmq import Dead, Debounce, Defer, Partition, Retry, RetryLater, SoftTimeout, TaskState, current
from tests.system.pairs import rejections
from tests.system.simulation.application import MAX_RUNNING, RATE, UNSERVED_QUEUE, item_of
from tests.system.simulation.history import TaskSpec

BUDGET, COST = 100, 40
ROW_COUNT = 3
POSTS = ["first", "second"]
SLEEP_TIME = 2.0
DAY = 86_400


@dataclass(frozen=True)
class Feature:
    name: str
    apply: Callable[[TaskSpec, Random], None]
    sets: frozenset[str]
    """The properties of a task that the feature decides. Two features that decide the same one exclude each other."""


FEATURES: dict[str, Feature] = {}


def feature(name: str, *sets: str) -> Callable[[Callable[[TaskSpec, Random], None]], None]:
    def register(apply: Callable[[TaskSpec, Random], None]) -> None:
        FEATURES[name] = Feature(name, apply, frozenset(sets))

    return register


def options_feature(name: str, *sets: str, **options: object) -> None:
    feature(name, *sets)(lambda spec, random: spec.options.update(options))


def are_compatible(names: list[str], store: str) -> bool:
    """Return whether one task on this store can have all these features."""
    rejected_pairs = {frozenset(kind.__name__ for kind in pair) for pair in rejections.PAIRS} | _OTHER_REJECTED_PAIRS
    if any(kind.__name__ in names for kind in rejections.STORES[store]):
        return False
    if {"Batch", "ParallelPartition"} <= set(names) and any(
        "order" in FEATURES[name].sets or name == "Debouncing" for name in names
    ):
        return False
    return not any(
        FEATURES[first].sets & FEATURES[second].sets or {first, second} in rejected_pairs
        for first, second in combinations(names, 2)
    )


def apply_features(spec: TaskSpec, names: list[str], random: Random) -> TaskSpec:
    """Give a task these features, in the order of this file."""
    spec.features = [name for name in FEATURES if name in names]
    for name in spec.features:
        FEATURES[name].apply(spec, random)
    return spec


_OTHER_REJECTED_PAIRS = {
    frozenset(pair)
    for pair in [
        *(("Batch", name) for name in ("Topics", "SlowMessage")),
        *(("FarFuture", name) for name in ("Debouncing", "Schedule")),
    ]
}

# ── handlers ──


def _use_handler(handler: str) -> Callable[[TaskSpec, Random], None]:
    return lambda spec, random: setattr(spec, "handler", handler)


feature("Async", "handler")(_use_handler("async_work"))
feature("Encryption", "handler")(_use_handler("secret_work"))
feature("NewHandler", "handler")(_use_handler("new_work"))


@feature("Batch", "handler", "context")
def _batch(spec: TaskSpec, random: Random) -> None:
    """The items of a batch share one context, so features that need a separate context for each task are excluded."""
    spec.handler, spec.seconds = "batch_work", min(spec.seconds, 1.0)


# ── order and time ──

feature("Priority")(lambda spec, random: spec.options.update(priority=random.choice((1, 5, 9))))
feature("Delay", "start")(lambda spec, random: spec.options.update(delay=random.choice((0.2, 3, 8))))
options_feature("OrderedPartition", "order", ordered_by="orders")
options_feature("ParallelPartition", partition=Partition("acme", max_running=MAX_RUNNING))
options_feature("Aging", "queue", queue="aging")
options_feature("UnservedQueue", "queue", queue=UNSERVED_QUEUE)
options_feature("FarFuture", "start", "ending", delay=DAY)

# ── limits ──

options_feature("QueueConcurrency", "queue", queue="capped")
options_feature("QueueRate", "queue", queue="paced")
feature("ConcurrencyLimit", "limit")(lambda spec, random: spec.limit.update(key="slots", n=MAX_RUNNING))
feature("RateLimit", "limit")(lambda spec, random: spec.limit.update(key="rate", rate=RATE))


async def report_cost(run, calls, attempt) -> None:
    current().report_cost(COST + 5)


@feature("Budget", "limit")
def _budget(spec: TaskSpec, random: Random) -> None:
    spec.limit.update(key="budget", budget=f"{BUDGET}/s", cost=COST)
    if random.random() < 0.5 and not spec.has("Batch"):
        spec.first_actions.append(report_cost)


@feature("PausedKey", "limit")
def _paused_key(spec: TaskSpec, random: Random) -> None:
    spec.limit.update(key="slots", n=MAX_RUNNING)
    spec.follow_ups.append(lambda operator, spec: operator.pause("limit", "slots"))


@feature("PausedQueue")
def _paused_queue(spec: TaskSpec, random: Random) -> None:
    spec.follow_ups.append(lambda operator, spec: operator.pause("queue", spec.options["queue"]))


@feature("PausedHandler")
def _paused_handler(spec: TaskSpec, random: Random) -> None:
    spec.follow_ups.append(lambda operator, spec: operator.pause("handler", spec.handler))


@feature("PausedPartition", "order", "queue")
def _paused_partition(spec: TaskSpec, random: Random) -> None:
    spec.options["ordered_by"] = "orders"
    spec.follow_ups.append(lambda operator, spec: operator.pause("partition", "!orders"))


_OTHER_REJECTED_PAIRS.add(frozenset({"PausedPartition", "ParallelPartition"}))


@feature("LaterQueue", "queue")
def _later_queue(spec: TaskSpec, random: Random) -> None:
    """The producer pauses the task's own customer, and the task then creates its own queue."""
    spec.options.update(queue=f"later-{spec.name}", partition=f"unpaid-{spec.name}")
    spec.follow_ups.append(lambda operator, spec: operator.resume_customer(spec.options["partition"]))


_OTHER_REJECTED_PAIRS.update(frozenset({"LaterQueue", name}) for name in ("ParallelPartition", "Batch"))

# ── how a task is submitted ──

feature("Transaction")(lambda spec, random: None)
feature("IdempotencyKey", "key")(lambda spec, random: spec.entry_options.update(key=f"key-{spec.name}"))
feature("KeyUntilStarted", "key", "identity", "wrapper")(
    lambda spec, random: spec.entry_options.update(key=f"key-{spec.name}", key_until="started")
)
feature("Debouncing", "order", "identity")(lambda spec, random: spec.options.update(debounce=Debounce(spec.name, 1)))
feature("Replacing", "key")(lambda spec, random: spec.entry_options.update(key=f"key-{spec.name}", replace=True))
feature("ExternalId")(lambda spec, random: spec.options.update(external_id=f"external-{spec.name}", attachment="note"))
feature("Schedule", "route")(lambda spec, random: setattr(spec, "route", "schedule"))
feature("Workflow", "route")(lambda spec, random: setattr(spec, "route", "start"))
feature("Child", "wrapper")(lambda spec, random: setattr(spec, "wrapper", "parent"))
feature("ReturnedSteps", "wrapper")(lambda spec, random: setattr(spec, "wrapper", "expand"))

# ── data. Every task has a result, hooks and a task log; these features add the checks. ──

feature("Headers")(lambda spec, random: spec.entry_options.update(headers={"request": spec.name}))
feature("Tags")(lambda spec, random: spec.entry_options.update(tags=[f"customer:{spec.name}"]))
for _name in ("Results", "HiddenValues", "Resources", "Hooks", "AbortedHook"):
    feature(_name)(lambda spec, random: None)


@feature("Progress", "context")
def _progress(spec: TaskSpec, random: Random) -> None:
    async def report(run, calls, attempt) -> None:
        current().progress(1, 2, "halfway")

    spec.first_actions.append(report)


@feature("TaskLog", "context")
def _task_log(spec: TaskSpec, random: Random) -> None:
    async def write(run, calls, attempt) -> None:
        logging.getLogger("shop").warning("working on %s", spec.name)

    spec.first_actions.append(write)


# ── long tasks ──


@feature("Checkpoints")
def _checkpoints(spec: TaskSpec, random: Random) -> None:
    async def charge(run, calls, attempt) -> None:
        def call_bank(step: str) -> float:
            run.history.observe("step called", attempt.context.task_id, (step, attempt))
            time.sleep(0.3)
            return run.history.now

        for step in ("charge", "ship") if attempt.worker.release == 1 else ("charge", "added", "ship"):
            value = await calls.checkpoint(step, call_bank, step)
            run.history.observe("step returned", attempt.context.task_id, (step, value))

    spec.first_actions.append(charge)


@feature("Cursor")
def _cursor(spec: TaskSpec, random: Random) -> None:
    async def export(run, calls, attempt) -> None:
        for row in range(await calls.cursor("rows", default=0), ROW_COUNT):
            run.history.observe("row", attempt.context.task_id, row)
            await calls.work(0.4)
            await calls.advance("rows", row + 1)
            if row == 1:
                raise Defer(0)

    spec.first_actions.append(export)


@feature("Stream")
def _stream(spec: TaskSpec, random: Random) -> None:
    async def emit(run, calls, attempt) -> None:
        current().emit(spec.name)

    spec.last_actions.append(emit)


@feature("Sleep")
def _sleep(spec: TaskSpec, random: Random) -> None:
    async def sleep(run, calls, attempt) -> None:
        await calls.sleep("cool-off", SLEEP_TIME)
        run.history.observe("woke", attempt.context.task_id)

    spec.first_actions.append(sleep)


async def _receive_approval(run, calls, attempt) -> None:
    run.history.observe("received", attempt.spec.name, await calls.receive("approval"))


@feature("Messages", "message", "identity")
def _messages(spec: TaskSpec, random: Random) -> None:
    spec.first_actions.append(_receive_approval)
    spec.follow_ups.append(lambda operator, spec: operator.send_approval(spec))


@feature("SlowMessage", "message", "identity")
def _slow_message(spec: TaskSpec, random: Random) -> None:
    """The message is sent only after ``why`` has named it."""
    spec.first_actions.append(_receive_approval)


@feature("Topics", "message", "identity")
def _topics(spec: TaskSpec, random: Random) -> None:
    async def read(run, calls, attempt) -> None:
        posts = [await calls.receive(f"post-{index}", topic="chat") for index in range(len(POSTS))]
        run.history.observe("posts", spec.name, posts)

    spec.first_actions.append(read)
    spec.follow_ups.append(lambda operator, spec: operator.post(spec, POSTS))


# ── how an attempt ends ──


def _raise_at_first(spec: TaskSpec, count: int, error: Callable[[], BaseException]) -> None:
    """Make the first attempts that get to their end raise an error."""
    remaining_count = [count]

    async def fail(run, calls, attempt) -> None:
        if remaining_count[0]:
            remaining_count[0] -= 1
            raise error()

    spec.last_actions.append(fail)


@feature("Retries", "ending")
def _retries(spec: TaskSpec, random: Random) -> None:
    count = random.choice((1, 2, 3, 99))
    spec.seconds = min(spec.seconds, 1.0)
    _raise_at_first(spec, count, lambda: OSError("the bank is not responding"))
    if count == 99:
        spec.endings = {TaskState.FAILED}


@feature("Deferral", "ending", "context")
def _deferral(spec: TaskSpec, random: Random) -> None:
    scope = {"partition": True} if spec.has("ParallelPartition") else {"limit": True} if spec.limit else {}
    _raise_at_first(spec, 2, lambda: Defer(1, **scope))


@feature("SingleAttempt", "ending")
def _single_attempt(spec: TaskSpec, random: Random) -> None:
    spec.options["retry"] = Retry(max_attempts=1)
    spec.endings.add(TaskState.FAILED)
    if random.random() < 0.3:
        _raise_at_first(spec, 1, lambda: OSError("the bank is not responding"))


@feature("NewArguments", "ending", "context")
def _new_arguments(spec: TaskSpec, random: Random) -> None:
    async def continue_with_next_page(run, calls, attempt) -> None:
        if "page" not in attempt.item.details:
            raise RetryLater(0, args=[item_of(spec, **attempt.item.details, page=2)])

    spec.last_actions.append(continue_with_next_page)


@feature("Replay", "ending")
def _replay(spec: TaskSpec, random: Random) -> None:
    _raise_at_first(spec, 1, lambda: Dead("the address is wrong"))
    spec.follow_ups.append(lambda operator, spec: operator.retry(spec))


@feature("Hold", "ending", "queue", "order")
def _hold(spec: TaskSpec, random: Random) -> None:
    spec.options.update(queue="holding", ordered_by="orders")
    if random.random() < 0.6:
        _raise_at_first(spec, 1, lambda: Dead("the address is wrong"))
    spec.endings |= {TaskState.FAILED, TaskState.CANCELLED}  # an operator may skip the task


@feature("Cancellation", "ending")
def _cancellation(spec: TaskSpec, random: Random) -> None:
    spec.endings.add(TaskState.CANCELLED)
    spec.follow_ups.append(lambda operator, spec: operator.cancel(spec))


@feature("Expiry", "ending")
def _expiry(spec: TaskSpec, random: Random) -> None:
    spec.options["expires"] = random.choice((0.001, 0.5, 4)) + spec.options.get("delay", 0)
    spec.endings.add(TaskState.EXPIRED)


@feature("Deadline", "ending")
def _deadline(spec: TaskSpec, random: Random) -> None:
    spec.options["deadline"] = 3 + spec.options.get("delay", 0)
    spec.endings.add(TaskState.EXPIRED)
    if random.random() < 0.5:
        _raise_at_first(spec, 1, lambda: random.choice((OSError("too slow"), Dead("too slow"))))
        spec.endings.add(TaskState.FAILED)


async def _wait_until_cancelled(run, calls, attempt) -> None:
    while not current().cancelled:
        await calls.work(0.25)
    attempt.was_told_to_stop = True


@feature("Timeout", "ending", "context")
def _timeout(spec: TaskSpec, random: Random) -> None:
    spec.options.update(timeout=3, retry=Retry(max_attempts=2, base=0.5))
    spec.seconds, spec.endings = 0, {TaskState.FAILED}
    spec.last_actions.append(_wait_until_cancelled)


@feature("KeepResult", "ending", "context", "handler")
def _keep_result(spec: TaskSpec, random: Random) -> None:
    async def keep(run, calls, attempt) -> None:
        current().keep_result()
        attempt.was_told_to_stop = False

    spec.options["timeout"], spec.seconds = 3, 0
    spec.last_actions += [_wait_until_cancelled, keep]


@feature("SoftTimeout", "ending", "context", "handler")
def _soft_timeout(spec: TaskSpec, random: Random) -> None:
    async def run_until_interrupted(run, calls, attempt) -> None:
        try:
            await calls.work(60)
        except SoftTimeout:
            run.history.observe("soft timeout", spec.name)

    spec.handler, spec.options["soft_timeout"], spec.seconds = "async_work", 3, 0
    spec.last_actions.append(run_until_interrupted)


@feature("Completion", "ending", "handler", "context")
def _completion(spec: TaskSpec, random: Random) -> None:
    async def complete(run, calls, attempt) -> None:
        result = item_of(spec, worker=attempt.worker.name, started_at=round(attempt.started_at, 6))
        with run.transaction() as connection:
            current().complete(connection=connection, result=result)
        attempt.result = result
        run.history.observe("completed", attempt.context.task_id)
        await calls.work(1)
        raise OSError("an error after the commit")

    spec.last_actions.append(complete)


@feature("CrashesWorker", "ending", "context")
def _crashes_worker(spec: TaskSpec, random: Random) -> None:
    async def crash(run, calls, attempt) -> None:
        run.kill_current_process()

    spec.options["retry"] = Retry(max_attempts=2)
    spec.seconds, spec.endings = min(spec.seconds, 1.0), {TaskState.FAILED}
    spec.last_actions.append(crash)


# ── after the end ──


@feature("Erasing", "deletion", "ending")
def _erasing(spec: TaskSpec, random: Random) -> None:
    spec.entry_options["tags"] = [f"customer:{spec.name}"]
    spec.follow_ups.append(lambda operator, spec: operator.erase(spec))


@feature("Retention", "deletion", "ending", "key")
def _retention(spec: TaskSpec, random: Random) -> None:
    spec.entry_options["retention"] = 20


@feature("FailedRetention")
def _failed_retention(spec: TaskSpec, random: Random) -> None:
    spec.entry_options["failed_retention"] = random.choice((2, 30)) * 86_400
