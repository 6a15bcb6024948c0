"""The simulated program: its queues, handlers and hooks, in each release.

All handlers run the same coroutine, ``_perform``. A plain function drives it with ``BlockingCalls``, which never yield.
"""

import asyncio
import time
from collections.abc import Coroutine, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Annotated, Any

from taskmq import App, Encrypted, Limit, QueueConfig, Rate, Retry, TaskFailed, TaskState, current
from tests.system.simulation.history import Attempt, TaskSpec
lazy from tests.system.simulation.run import Run

SECRET = "a-diagnosis-in-plaintext"
RETRY = Retry(max_attempts=4, backoff="fixed", base=0.5, jitter=False)
RATE = Rate.window(2, per=3)
MAX_RUNNING = 2
AGING_STEP = 2.0
TICK_INTERVAL = 7
FAN_OUT_QUEUE, FAMILY_QUEUE = UNLISTED_QUEUES = "changes", "documents"
_continuing = partial(QueueConfig, on_dead="continue")
QUEUES = {
    FAMILY_QUEUE: _continuing(),
    FAN_OUT_QUEUE: QueueConfig(),
    "work": _continuing(),
    "other": _continuing(),
    "capped": _continuing(max_running=MAX_RUNNING),
    "paced": _continuing(rate=RATE),
    "aging": _continuing(order="aging", aging_step=AGING_STEP, share=None),
    "holding": QueueConfig(),
    "heavy": _continuing(weight=3),
    "light": _continuing(weight=1),
}
"""Operators release the orders of the two queues with default settings."""
UNSERVED_QUEUE = "unserved"
"""A queue to which no worker subscribes until an operator notices its tasks."""


@dataclass
class Item:
    """The argument and the result of every task."""

    name: str
    details: dict[str, Any] = field(default_factory=dict)


@dataclass
class EncryptedItem(Item):
    secret: Annotated[str, Encrypted] = SECRET


class BlockingCalls:
    """The methods of ``current()`` as coroutines that block."""

    async def work(self, seconds: float) -> None:
        time.sleep(seconds)  # noqa: ASYNC251

    def __getattr__(self, name: str) -> Any:
        async def call(*args: Any, **kwargs: Any) -> Any:
            return getattr(current(), name)(*args, **kwargs)

        return call


class AsyncCalls:
    """The async variants of the methods of ``current()``, under the names of the plain ones."""

    async def work(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    def __getattr__(self, name: str) -> Any:
        return getattr(current(), f"a{name}")


def item_of(spec: TaskSpec, **details: Any) -> Item:
    return (EncryptedItem if spec.has("Encryption") else Item)(spec.name, details)


def task_of(app: App, spec: TaskSpec, **options: Any) -> Any:
    """Return the spec's handler with its options."""
    limit = {"limit": Limit(**spec.limit)} if spec.limit else {}
    return app.handlers[spec.handler].using(**spec.options, **limit, **options)


def create_app(run: Run, release: int, *, is_worker: bool) -> App:
    """Return the app of one process. From release 2, handlers have another parameter, and there is a new handler."""
    history = run.history
    keys = ["k" * 43 + "="]
    settings = {"lease": history.lease, "grace": history.grace}
    app = App("memory://", queues=QUEUES, encryption_keys=keys, task_log=True, **settings)
    _add_work_handlers(app, run, release if is_worker else 2)
    _add_wrappers(app, run)
    _add_hooks(app, run)
    if run.celery is not None:
        run.celery.add_to(app)
    if run.generated is not None:
        run.generated.add_to(app)

    @app.task(name="filler", retention=0)
    def filler(seconds: float) -> None:
        context = current()
        history.observe("filler", context.queue, context.partition)
        if "replaceable" in context.headers:
            history.observe("replaceable began", context.task_id)
        time.sleep(seconds)

    if run.scenario.has_recurring_schedule:

        @app.every(TICK_INTERVAL, name="tick", overlap="allow", misfire="all")
        @app.task(name="tick", queue="other")
        def tick() -> None:
            history.observe("tick", current().task_id, current().tick)

    return app


def _add_work_handlers(app: App, run: Run, release: int) -> None:
    @app.resource
    def client() -> Iterator[str]:
        name = run.world.current.process.name
        run.history.observe("resource", name, "opened")
        yield name
        run.history.observe("resource", name, "closed")

    async def perform(calls: object, item: Item) -> Any:
        return await _perform(run, calls, item, client)

    def work(item: Item) -> Item:
        return _drive(perform(BlockingCalls(), item))

    def work_in_release_2(item: Item, language: str = "en") -> Item:
        return _drive(perform(BlockingCalls(), item))

    async def async_work(item: Item) -> Item:
        return await perform(AsyncCalls(), item)

    def secret_work(item: EncryptedItem) -> EncryptedItem:
        return _drive(perform(BlockingCalls(), item))

    def batch_work(items: list[Item]) -> list[Item | Exception]:
        results: list[Item | Exception] = []
        for item in items:
            try:
                results.append(_drive(perform(BlockingCalls(), item)))
            except Exception as error:
                results.append(error)
                if (current().partition or "").startswith("!"):
                    break
        return results

    options = {"queue": "work", "retry": RETRY}
    app.task(name="work", **options)(work if release == 1 else work_in_release_2)
    app.task(name="async_work", **options)(async_work)
    app.task(name="secret_work", **options)(secret_work)
    app.batch(name="batch_work", size=3, wait=0.5, **options)(batch_work)
    if release > 1:
        app.task(name="new_work", **options)(work)


def _add_wrappers(app: App, run: Run) -> None:
    history = run.history

    @app.task(name="parent", queue="other", retry=RETRY)
    def parent(item: Item) -> Item:
        spec = history.specs[item.name]
        child = current().spawn("child", task_of(app, spec).message(item_of(spec)))
        try:
            history.observe("child outcome", child.id, (TaskState.SUCCEEDED, current().result(child).details))
        except TaskFailed as error:
            history.observe("child outcome", child.id, (TaskState(error.state), None))
        return item

    @app.task(name="expand", queue="other", retry=RETRY)
    def expand(item: Item) -> Any:
        spec = history.specs[item.name]
        return task_of(app, spec).step(item_of(spec))

    @app.task(name="next_step", queue="other", retry=RETRY)
    def next_step(result: Any) -> None:
        history.observe("next step", result["name"], result["details"])


def _add_hooks(app: App, run: Run) -> None:
    def observe(queue: str, kind: str, task_id: str, value: Any) -> None:
        if queue not in UNLISTED_QUEUES:
            run.history.observe(kind, task_id, value)

    app.on("before_run")(lambda context: observe(context.queue, "before_run", context.task_id, context.epoch))
    app.on("after_run")(lambda context, outcome: observe(context.queue, "after_run", context.task_id, context.epoch))
    app.on("dead")(
        lambda context, outcome: observe(context.queue, "dead", context.task_id, (context.epoch, outcome.error))
    )
    app.on("aborted")(lambda task: observe(task.queue, "aborted", task.id, task.state))


async def _perform(run: Run, calls: Any, item: Item, client: Any) -> Item:
    history, context = run.history, current()
    spec, worker = history.specs[item.name], history.workers[run.world.current.process.name]
    attempt = Attempt(spec, item, context, worker, history.now)
    history.attempts.append(attempt)
    history.observe("start", spec.name, f"epoch {context.epoch}, attempt {context.attempt}")
    try:
        if spec.has("Resources"):
            history.observe("resource", client.get(), "used")
        for action in spec.first_actions:
            await action(run, calls, attempt)
        await calls.work(spec.seconds)
        for action in spec.last_actions:
            await action(run, calls, attempt)
        attempt.result = item_of(spec, worker=worker.name, started_at=round(attempt.started_at, 6))
    except BaseException as error:
        attempt.error = error
        raise
    else:
        return attempt.result
    finally:
        attempt.ended_at = history.now
        history.observe("end", spec.name, "returned" if attempt.error is None else repr(attempt.error)[:80])


def _drive(coroutine: Coroutine[Any, Any, Item]) -> Item:
    try:
        coroutine.send(None)
    except StopIteration as stop:
        return stop.value
    raise AssertionError("a blocking call has yielded")
