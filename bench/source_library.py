"""Call the scripts of the library from which taskmq's partitions derive, in the same way as taskmq's scripts.

The repository is public (Rinsvent/smart-redis-queue), and none of its code is included here. Its Lua is read at run
time from a checkout, from the strings passed to ``redis.NewScript`` in ``scripts.go``. As in the library's consumer,
one call claims a batch of tasks and a separate call acknowledges each. The connection is of the same kind as taskmq's,
with one script per round trip.
"""

from __future__ import annotations

import hashlib
import re
import time
from collections.abc import Sequence
from pathlib import Path

from bench.common import BODY
from taskmq._utils.ids import new_id
from taskmq.transport.redis.client.connection import Server
from taskmq.transport.redis.client.settings import Settings

_SCRIPT = re.compile(r"^var (\w+)Script = redis\.NewScript\(`(.*?)`\)", re.MULTILINE | re.DOTALL)
QUEUE = "bench"


class SourceLibrary:
    """The library's producer and one of its consumers."""

    def __init__(self, url: str, checkout: Path, consumer: str = "c") -> None:
        scripts = dict(_SCRIPT.findall((checkout / "scripts.go").read_text()))
        self._server = Server(Settings(url))
        self._add, self._get, self._ack = (self._load(scripts[name]) for name in ("add", "get", "ack"))
        self._consumer = consumer

    def _load(self, text: str) -> str:
        self._server.command("SCRIPT", "LOAD", text)
        return hashlib.sha1(text.encode(), usedforsecurity=False).hexdigest()

    def publish(self, partitions: Sequence[str]) -> None:
        """Enqueue one task for each of these partitions. An empty code means no partition."""
        now = time.time_ns() // 1_000_000
        args = [arg for code in partitions for arg in (new_id(), code, 0, now, BODY)]
        self._server.command("EVALSHA", self._add, 0, QUEUE, len(partitions), *args)

    def fill(self, partitions: Sequence[str], batch: int = 1000) -> None:
        """Enqueue all these tasks."""
        for start in range(0, len(partitions), batch):
            self.publish(partitions[start : start + batch])

    def get(self, prefetch: int) -> list[bytes]:
        """Claim up to this many tasks, and return their ids."""
        reply: list[bytes] = self._server.command("EVALSHA", self._get, 0, QUEUE, self._consumer, prefetch)
        return reply[::4]

    def ack(self, ids: Sequence[bytes]) -> None:
        """Acknowledge each task in a separate round trip."""
        for task_id in ids:
            self._server.command("EVALSHA", self._ack, 0, QUEUE, task_id, self._consumer)

    def work_off(self, prefetch: int, count: int | None = None) -> int:
        """Claim and acknowledge this many tasks, or all, and return their number."""
        done = 0
        while (count is None or done < count) and (ids := self.get(prefetch)):
            self.ack(ids)
            done += len(ids)
        return done
