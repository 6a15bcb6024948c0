"""The store of a sandbox: the memory store, with what a test needs of it besides."""

from __future__ import annotations

import asyncio
from typing import Any, Protocol

from msgspec.structs import replace

from taskmq._utils import envelope
from taskmq._utils.clock import Clock, SystemClock
from taskmq._utils.durations import Moment
from taskmq.errors import ConfigError
from taskmq.message import Message
from taskmq.state import UNKNOWN
from taskmq.transport.base import Publish, Receipt, Start, WorkerInfo
from taskmq.transport.memory.transport import MemoryTransport

INLINE = "sandbox"
"""The name of the worker that runs tasks in the test's own thread."""
LOOK = 0.01
"""Seconds between two looks at a task that others are about to end."""


class Inline(Protocol):
    """Who runs what is due until a task has ended; False: others are at it."""

    def finish(self, task_id: str) -> bool: ...
    async def afinish(self, task_id: str) -> bool: ...


class SandboxStore(MemoryTransport):
    """Remembers what was ``published``. Who waits for a task here has it run, unless there is a worker for that.

    ``inline``  the worker that does so
    """

    inline: Inline

    def __init__(self, clock: Clock) -> None:
        super().__init__(clock)
        self.published: list[Message] = []

    def publish(self, params: Publish) -> list[Receipt]:
        receipts = super().publish(Publish(messages=[_by_own_clock(message) for message in params.messages]))
        stored = zip(params.messages, receipts, strict=True)
        self.published += [message for message, receipt in stored if not receipt.duplicate]
        return receipts

    def publish_within(self, params: Publish, connection: Any) -> list[Receipt]:
        """Publish at once: nobody here learns whether a transaction of another database commits."""
        return self.publish(params)

    def start_steps(self, params: Start, connection: Any = None) -> list[Receipt]:
        return super().start_steps(params)

    def heartbeat(self, worker: WorkerInfo, ttl: int) -> None:
        if worker.pool == "processes":
            raise ConfigError(
                "the children of pool processes would import the app anew, with its own store: test with another pool"
            )
        super().heartbeat(worker, ttl)

    def watch(self, task_id: str, timeout: float) -> bool:
        __tracebackhide__ = True
        if self._has_worker():
            return super().watch(task_id, timeout)
        return self.inline.finish(task_id) or super().watch(task_id, min(timeout, LOOK))

    async def awatch(self, task_id: str, timeout: float) -> None:  # noqa: ASYNC109  # the twin of watch
        __tracebackhide__ = True
        if self._has_worker() or not await self.inline.afinish(task_id):
            await asyncio.sleep(min(timeout, LOOK))

    def _has_worker(self) -> bool:
        return any(worker.id != INLINE for worker in self.workers())

    def close(self) -> None:
        """Stay open: a program may close its app while the test still has questions."""

    def end(self) -> None:
        """Close it."""
        super().close()


class _OwnMoment(Moment):
    """A moment that was worked out with the clock of this process, which stands behind where a test has turned ours."""

    __slots__ = ()

    def at(self, now: int) -> int:
        return now + self.us - SystemClock().now()


def _by_own_clock(message: Message) -> Message:
    """The message, with moments that mean the same to this store as to the code that gave them as datetimes.

    Those of schedules and steps are the store's own.
    """
    moments = {name: getattr(message, name) for name in ("run_after", "expires", "deadline")}
    given = {name: at for name, at in moments.items() if at is not None and not at.relative and at.us < UNKNOWN}
    if not given or envelope.decode(message.body).tick is not None:
        return message
    return replace(message, **{name: _OwnMoment(*at) for name, at in given.items()})
