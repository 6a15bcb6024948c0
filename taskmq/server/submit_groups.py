"""Group commit for single submits: concurrent requests share one thread hand-off and one transaction.

Each environment stores one group at a time, and the submits that arrive meanwhile form its next group. A lone submit
therefore never waits for others, and groups grow with the load. Environments never share a group. The stores have a
group commit of their own, but each of its callers blocks a thread, and an environment may use only a few threads.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeVar

from taskmq.server.permissions import Identity
from taskmq.server.resources import Resources

T = TypeVar("T")

MAX_GROUP = 64
"""Maximum number of submits in one transaction."""


class SubmitGroups:
    """The submits that wait to be stored, by environment. Use it only on the event loop's thread."""

    def __init__(self, resources: Resources) -> None:
        self._resources = resources
        self._waiting: dict[str, deque[tuple[Any, asyncio.Future[None]]]] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}

    async def store(self, identity: Identity, submit: T, work: Callable[[Sequence[T]], None]) -> None:
        """Wait until ``work`` has run on a thread for a group that includes ``submit``.

        All callers of an environment must pass equivalent functions, because a group calls only one of them. Raise the
        error of ``work``, or TimeoutError after ``store_timeout``. A submit whose caller times out or is cancelled
        before its group starts is not stored.
        """
        environment_id, done = identity.environment_id, asyncio.get_running_loop().create_future()
        if environment_id not in self._tasks:
            self._waiting[environment_id] = deque()
            self._tasks[environment_id] = asyncio.create_task(self._run(identity, work))
        self._waiting[environment_id].append((submit, done))
        async with asyncio.timeout(self._resources.settings.store_timeout):
            await done

    def waiting(self, environment_id: str) -> int:
        """Return the number of an environment's submits that wait for the next group."""
        return len(self._waiting.get(environment_id, ()))

    async def _run(self, identity: Identity, work: Callable[[Sequence[Any]], None]) -> None:
        """Store an environment's groups until no submit is waiting."""
        resources, environment_id = self._resources, identity.environment_id
        waiting = self._waiting[environment_id]
        try:
            while waiting:
                async with resources.precedence.turn(identity.application_id, "submits", len(waiting)):
                    taken = [waiting.popleft() for _ in range(min(len(waiting), MAX_GROUP))]
                    group = {done: submit for submit, done in taken if not done.done()}
                    try:
                        await resources.on_behalf(environment_id, "http", work, list(group.values()))
                    except Exception as error:  # raised in every caller
                        _finish(group, error)
                    else:
                        _finish(group, None)
        finally:
            del self._waiting[environment_id], self._tasks[environment_id]


def _finish(futures: Iterable[asyncio.Future[None]], error: Exception | None) -> None:
    for future in futures:
        if future.done():  # the caller has timed out or was cancelled
            continue
        if error is None:
            future.set_result(None)
        else:
            future.set_exception(error)
