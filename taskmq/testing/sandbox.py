"""An app under test: its tasks go to an empty store in memory, and run when the test says so.

Nothing is imitated: the rule of claims decides which task is next, the executor of the workers runs it, and the store
keeps what came of it. What a test has instead of a worker's threads and of time is its own thread, and a clock that
stands still until it is turned.
"""

from __future__ import annotations

from typing import Any, ParamSpec, TypeVar, cast, overload

from taskmq._utils.clock import SystemClock
from taskmq._utils.durations import TEN_YEARS, Duration, microseconds
from taskmq._utils.validation import short
from taskmq._workflows.runtime import ROOT
from taskmq.app import App
from taskmq.errors import InvalidArgument, TaskMQError
from taskmq.handle import Handle
from taskmq.message import Delivery
from taskmq.task import BoundTask
from taskmq.testing.clock import FakeClock
from taskmq.testing.enqueued import LISTED, Enqueued, Published, call_text, check_task
from taskmq.testing.inline import InlineWorker, Work, on_loop
from taskmq.testing.sandbox_store import SandboxStore
from taskmq.transport.base import Maintain, Store

P = ParamSpec("P")
R = TypeVar("R")


class Sandbox:
    """``with Sandbox(app) as tasks:`` puts an empty store in memory under an app, and gives it back its own afterwards.

    Whatever uses the app meanwhile, from any thread, uses that store. Nothing runs by itself: ``tasks.run()`` runs what
    is due, and so does ``handle.result()``. A worker that is started in the ``with`` statement works as ever.
    """

    def __init__(self, app: App) -> None:
        if not isinstance(app, App):
            raise InvalidArgument(f"{short(app)} is not an App")
        self._app = app
        self._clock = FakeClock(SystemClock().now())
        self._store = SandboxStore(self._clock)
        self._worker = self._store.inline = InlineWorker(app, self._store)
        self._published = Published(app.handlers)
        self._before: tuple[Store | None, bool] | None = None
        self._used = False

    def __enter__(self) -> Sandbox:
        if self._used:
            raise TaskMQError("a sandbox is for one with statement: make another one")
        self._used = True
        self._store.configure_queues(self._app.config.queues)
        self._worker.introduce()
        self._before = self._app._store, self._app._closed
        self._take()
        return self

    def __exit__(self, *_: object) -> None:
        assert self._before is not None
        try:
            self._worker.stop()
        finally:
            (self._app._store, self._app._closed), self._before = self._before, None
            self._store.end()

    def _take(self) -> None:
        """Have the app on this store, also after the code under test has closed it."""
        if self._before is None:
            raise TaskMQError("a sandbox is there inside of its with statement: with Sandbox(app) as tasks: …")
        self._app._store, self._app._closed = self._store, False

    # ── running ──────────────────────────────────────────────────────────────────────────────────────────────────────

    def run(self, duration: Duration = 0, *, raise_errors: bool = True) -> int:
        """Run what is due, in this thread, until nothing is; how many attempts that took.

        ``duration``      let so much time go by, and run what falls due meanwhile, each at its time: delayed tasks,
                          retries, schedules
        ``raise_errors``  raise what a handler raises, as it is, after the store has noted it; another ``run`` goes on.
                          False: go on at once, as a worker does
        """
        __tracebackhide__ = True
        return self._worker.here(self._run(duration, raise_errors))

    async def arun(self, duration: Duration = 0, *, raise_errors: bool = True) -> int:
        """``run`` for coroutines: handlers that are ``async def`` run on the event loop of the test."""
        __tracebackhide__ = True
        return await on_loop(self._run(duration, raise_errors))

    def _run(self, duration: Duration, raise_errors: bool) -> Work[int]:
        __tracebackhide__ = True
        self._take()
        end = self._clock.now() + _length(duration)
        ran = 0
        while True:
            found = self._worker.next()
            if isinstance(found, Delivery):
                failure = yield from self._worker.attempt(found)
                ran += found.handler != ROOT
                if failure is not None and raise_errors:
                    raise failure
            elif found is not None and found <= end:
                self._turn(found)
            else:
                self._turn(end)
                return ran

    def advance(self, duration: Duration) -> None:
        """Turn the clock of the store, as if no worker had been there meanwhile."""
        self._turn(self._clock.now() + _length(duration))

    def _turn(self, to: int) -> None:
        self._clock.advance(max(0, to - self._clock.now()) / 1e6)  # another coroutine may have turned it further
        while self._store.maintain(Maintain()).more:
            pass
        self._store.wake()

    # ── looking ──────────────────────────────────────────────────────────────────────────────────────────────────────

    @overload
    def enqueued(self) -> list[Enqueued[Any]]: ...
    @overload
    def enqueued(self, task: BoundTask[..., R]) -> list[Enqueued[R]]: ...
    def enqueued(self, task: BoundTask[..., Any] | None = None) -> list[Enqueued[Any]]:
        """What was enqueued since the sandbox began, in order, whether it has run or not.

        ``task``: only for this handler, and with these options: ``enqueued(send.using(queue="mail"))``.
        """
        self._take()
        if task is not None:
            task = check_task(self._app._as_task(task))
        return [
            self._published.record(message, Handle(self._app.store, message.id, message.queue, False, self._app._typed))
            for message in self._store.published
            if message.handler != ROOT and (task is None or self._published.matches(message, task))
        ]

    def assert_enqueued(self, task: BoundTask[P, R], /, *args: P.args, **kwargs: P.kwargs) -> Enqueued[R]:
        """Raise AssertionError unless a task was enqueued for this handler with these arguments; return the last one.

        Options count that are given: ``assert_enqueued(send.using(delay="1h"), "ada")``. ``mock.ANY`` is any argument.
        """
        __tracebackhide__ = True
        task = cast("BoundTask[P, R]", check_task(self._app._as_task(task)))
        wanted = self._published.arguments(task.name, args, kwargs)
        for one in reversed(self.enqueued(task)):
            if one.arguments == wanted:
                return one
        text = call_text(task.name, wanted, task._options)
        raise AssertionError(f"not enqueued: {text}\n{_listed(self.enqueued())}")


def _length(duration: Duration) -> int:
    return microseconds("duration", duration, 0.0, TEN_YEARS)


def _listed(found: list[Enqueued[Any]]) -> str:
    if not found:
        return "nothing was enqueued"
    more = [f"and {len(found) - LISTED:,} before"] if len(found) > LISTED else []
    return "\n  ".join(["enqueued were:", *more, *map(repr, found[-LISTED:])])
