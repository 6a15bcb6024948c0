"""Measure how long one script blocks a Redis server when many tasks become due together.

    python -m bench.redis_hold [TASKS]

The cases are a million delayed tasks that are due in the same microsecond, with and without ordered partitions; expired
tasks; 100,000 leases that end in the same microsecond; and 200 slots of a limit that are freed together while 100,000
tasks are parked. Claims and maintenance process them. Durations come from the server's slow log, which includes time in
which the server was not scheduled, so the CPU time of the longest call is also shown. The last cases enqueue atomic
batches of 1,000 large tasks.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from statistics import median
from typing import Any
from unittest import mock

import msgspec

from bench.common import fill, message
from taskmq._utils.clock import SECOND
from taskmq._utils.durations import Moment
from taskmq.message import Message
from taskmq.queue import Limit
from taskmq.testing.clock import FakeClock
from taskmq.transport.base import Maintain, Publish, Reserve, Store
from taskmq.transport.redis.client.connection import Server
from taskmq.transport.redis.client.scripts import ScriptCall
from taskmq.transport.redis.client.settings import Settings
from taskmq.transport.redis.transport import RedisTransport
from taskmq.transport.registry import open_store
from tests.support.servers import RedisServer

LATER = 1000
"""Seconds."""
ROUNDS = 200
CLAIM = 20
GOAL = 6.0
"""Milliseconds."""
BATCHES = 9
BATCH_GOAL = 20.0
"""Milliseconds, for a batch of 1,000 large tasks."""


class Watched:
    """A store on a dedicated server, and the cost of its calls."""

    def __init__(self) -> None:
        self.server = RedisServer()
        self.clock = FakeClock()
        self.store: Store = open_store(self.server.url(), clock=self.clock)
        self._raw = Server(Settings(self.server.url()))
        self._raw.command("CONFIG", "SET", "slowlog-max-len", 100_000)
        self._raw.command("CONFIG", "SET", "slowlog-log-slower-than", 0)

    def _cpu(self) -> float:
        text = self._raw.command("INFO", "cpu").decode()
        values = dict(line.split(":") for line in text.split() if ":" in line)
        return float(values["used_cpu_user_main_thread"]) + float(values["used_cpu_sys_main_thread"])

    def work(self, name: str, claim: int = CLAIM) -> None:
        """Alternate claims and maintenance, as workers do, and print the longest calls."""
        store = self.store
        operations: dict[str, Callable[[], object]] = {
            "reserve": lambda: store.reserve(
                Reserve(queues=["q"], limit=claim, worker="w", lease=LATER * SECOND, runs=False)
            ),
            "tidy": lambda: store.maintain(Maintain()),
        }
        cpu: dict[str, list[float]] = {operation: [] for operation in operations}
        self._raw.command("SLOWLOG", "RESET")
        for _ in range(ROUNDS):
            for operation, call in operations.items():
                before = self._cpu()
                call()
                cpu[operation].append((self._cpu() - before) * 1e3)
        calls = [
            (entry[2] / 1e3, entry[3][1].rpartition(b"_")[2].decode())
            for entry in self._raw.command("SLOWLOG", "GET", -1)
            if entry[3][0] == b"FCALL"
        ]
        for operation, used in cpu.items():
            took = sorted(ms for ms, script in calls if script == operation)
            print(
                f"{name + ': ' + operation:<58} longest {took[-1]:6.2f} ms  p95 {took[len(took) * 95 // 100]:6.2f}  "
                f"p50 {took[len(took) // 2]:6.2f}   longest by processor time {max(used):6.2f} ms   (goal {GOAL:g})",
                flush=True,
            )
        self._raw.command("FLUSHALL")

    def enqueue(self, name: str, make: Callable[[int], Message], body_size: int) -> None:
        """Enqueue batches of 1,000 tasks, and print the server's processor time for the script that commits each."""
        body = b'{"args":["%b"]}' % (b"x" * body_size)
        store, durations = self.store, []
        assert isinstance(store, RedisTransport)
        run_scripts = store._replies
        self._raw.command("CONFIG", "SET", "slowlog-log-slower-than", -1)  # logging each command would add to the time

        def run_timed(calls: Sequence[ScriptCall], *, idempotent: bool = False) -> list[Any]:
            before = self._cpu()
            replies = run_scripts(calls, idempotent=idempotent)
            durations.append((self._cpu() - before) * 1e3)
            return replies

        with mock.patch.object(store, "_replies", run_timed):
            for _ in range(BATCHES):
                store.publish(Publish(messages=[msgspec.structs.replace(make(i), body=body) for i in range(1000)]))
                self._raw.command("FLUSHALL")
        label = f"1,000 tasks of {body_size:,} bytes, {name}"
        print(f"{label:<58} longest {max(durations):6.2f} ms  p50 {median(durations):6.2f}   (goal {BATCH_GOAL:g})")


def delayed(watched: Watched, name: str, tasks: int, make: Callable[[int], Message]) -> None:
    """Measure many tasks that become due, or expire, in the same microsecond."""
    fill(watched.store, tasks, make)
    watched.clock.advance(LATER)
    watched.work(f"{tasks:,} {name}")


def leases(watched: Watched, name: str, tasks: int, together: int, code: Callable[[int], str | None]) -> None:
    """Measure many leases that end in the same microsecond. Each batch claimed ``together`` tasks."""
    fill(watched.store, tasks, lambda i: message(partition=code(i)))
    for _ in range(tasks // together):
        watched.store.reserve(Reserve(queues=["q"], limit=together, worker="w", lease=LATER * SECOND))
    watched.clock.advance(LATER)
    watched.work(f"{tasks:,} leases end together, {name}")


def parked(watched: Watched, tasks: int, n: int) -> None:
    """Free a key's n slots together while many tasks are parked, each in a separate partition."""
    limit = Limit("k", n)
    fill(watched.store, n, lambda i: message(limit=limit))
    watched.store.reserve(Reserve(queues=["q"], limit=n, worker="w", lease=LATER * SECOND, runs=False))
    fill(watched.store, tasks, lambda i: message(limit=limit, partition=f"p{i}"))
    watched.clock.advance(LATER)
    watched.work(f"{n} of {tasks:,} parked tasks return")


def main(tasks: int) -> None:
    """Print all figures."""
    watched = Watched()
    expiry, full = Moment(LATER * SECOND, relative=True), Limit("full", 1)
    delayed(watched, "due at once, unpartitioned", tasks, lambda i: message(delay=LATER))
    delayed(watched, "due at once, ordered partitions", tasks, lambda i: message(delay=LATER, partition=f"!{i}"))
    delayed(watched, "due at once, 10 ordered", tasks // 10, lambda i: message(delay=LATER, partition=f"!{i % 10}"))
    delayed(watched, "due at once, of a full key", tasks // 10, lambda i: message(delay=LATER, limit=full))
    delayed(watched, "too late at once", tasks // 10, lambda i: msgspec.structs.replace(message(), expires=expiry))
    leases(watched, "unpartitioned", tasks // 10, 100, lambda i: None)
    leases(watched, "ordered partitions", tasks // 10, 100, lambda i: f"!{i}")
    leases(watched, "runs of 100", tasks // 10, 1000, lambda i: f"!{i % 10}")
    parked(watched, tasks // 10, 200)
    for body_size in (10, 10_000, 250_000):
        watched.enqueue("plain", lambda i: message(), body_size)
        watched.enqueue("ordered partitions", lambda i: message(partition=f"!{i % 10}"), body_size)
    watched.store.close()


if __name__ == "__main__":
    main(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000)
