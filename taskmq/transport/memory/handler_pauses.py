"""The memory store's operations of ``transport/protocols/handler_pauses.py``."""

from __future__ import annotations

from collections.abc import Iterable

from taskmq.transport.base import Reserve
from taskmq.transport.memory.core import MemoryCore
from taskmq.transport.memory.records import QueueRecord
from taskmq.transport.memory.set_aside import update_set_aside
from taskmq.transport.protocols.handler_pauses import returning_claim, without_paused


class MemoryHandlerPauses(MemoryCore):
    """Pause and resume handlers."""

    def pause_handler(self, name: str, paused: bool) -> None:
        with self._lock:
            now = self._now()
            if paused:
                self._paused_handlers.add(name)
                return
            self._paused_handlers.discard(name)
            for queue in (queue for queue in self._queues.values() if queue.set_aside):
                self._promote(queue, now)
                queue.finish_operation()
                update_set_aside(queue, returning_claim(pair for pair in queue.handlers if pair[0] == name), now)
            self._work.notify_all()

    def paused_handlers(self) -> list[str]:
        with self._lock:
            self._now()
            return sorted(self._paused_handlers)

    def _apply_pauses(self, claim: Reserve, queues: Iterable[QueueRecord]) -> Reserve:
        triples = ((queue.name, *pair) for queue in queues if not queue.paused for pair in queue.handlers)
        return without_paused(claim, (triple for triple in triples if triple[1] in self._paused_handlers))
