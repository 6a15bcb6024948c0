"""How an idle worker learns of work: BLPOP on a list for each queue, to which scripts push when there is work.

A token wakes one worker, where pub/sub would wake all of them for each task (measured: 16 empty reserves a task, and
half the speed). The lists have a maximum length, so a queue that nobody waits for keeps a few old tokens. Therefore a
token only means "look", and a worker that finds nothing goes on waiting. It also looks when something falls due, and
every second in any case, because a token may be lost with the worker that took it.

Who has rested for a while does not look, but claims at once: a lone task starts one exchange earlier. Where many wait
for a place in a queue with ``max_running``, tokens come all the time, and empty claims cost the server more than looks.

``wake`` pushes to a list of this object's own, one token for each wait in progress. A wait registers before it reads
the number of wakes, so no wake is missed between that and the moment when it blocks.

A lone task starts after three exchanges: its publish, the wake-up and the claim. Much of the time is the machine's: an
exchange takes 0.04 ms right after another one, but 0.3 ms when everything has slept for 30 ms.
"""

from __future__ import annotations

import os
import threading
import time
import uuid
from collections.abc import Callable, Sequence

from taskmq.errors import OutcomeUnknown, TransportUnavailable
from taskmq.transport.redis.client.runner import Runner
from taskmq.transport.redis.keys import WAKE

LONGEST = 1.0
"""Seconds after which a waiting worker looks without a token."""
SHORTEST = 0.002
"""Seconds. 0.000 means for ever, and Redis 6.2.6 rounds 0.001 down to that."""
RESTED = 0.05
"""Seconds of waiting after which a token is worth a claim without a look."""

Look = Callable[[], tuple[bool, float | None]]
"""Whether there is work, and in how many seconds something falls due."""


class Wakeup:
    """The waits of one store object."""

    def __init__(self, runner: Runner, prefix: str) -> None:
        self._runner = runner
        cluster = runner.settings.cluster
        self._start = (f"{prefix}{{{WAKE}}}:" if cluster else f"{prefix}wake:").encode()
        self._start_anew()

    def _start_anew(self) -> None:
        self._pid = os.getpid()
        self._mutex = threading.Lock()
        self._wakes = 0
        self._waiting = 0
        self._own = self._start + b"*" + uuid.uuid4().hex.encode()

    def list_of(self, queue: str) -> bytes:
        """The list whose tokens wake workers that wait for work of a queue."""
        return self._start + queue.encode()

    def wait(self, queues: Sequence[str], timeout: float, look: Look, *, choosy: bool) -> bool:
        """Block until there may be work (True), the time is over, or somebody wakes it (False).

        ``choosy``: the caller leaves some tasks to others, so only ``look`` can tell.
        """
        if self._pid != os.getpid():
            self._start_anew()
        deadline = time.monotonic() + timeout
        lists: list[bytes] = []
        with self._mutex:
            wakes = self._wakes
            self._waiting += 1
        try:
            while True:
                work, due = look()
                if work:
                    return True
                left = min(deadline - time.monotonic(), LONGEST if due is None else min(LONGEST, due))
                if self._wakes != wakes or deadline <= time.monotonic() or self._runner.closed:
                    return False
                left = max(SHORTEST, left)
                lists = lists or [self._own, *map(self.list_of, queues)]
                began = time.monotonic()
                token = self._runner.block(("BLPOP", *lists, f"{left:.3f}"), left)
                if self._wakes != wakes or self._runner.closed:
                    return False
                if token is not None and not choosy and time.monotonic() - began > RESTED:
                    return True
        finally:
            with self._mutex:
                self._waiting -= 1

    def wake(self) -> None:
        """Make every blocked wait return."""
        if self._pid != os.getpid():
            self._start_anew()
        with self._mutex:
            self._wakes += 1
            waiting = self._waiting
        if waiting:
            try:
                self._runner.commands([("RPUSH", self._own, *["1"] * waiting), ("PEXPIRE", self._own, 2000)])
            except (OutcomeUnknown, TransportUnavailable):
                pass  # then the connections that wait are gone, too
