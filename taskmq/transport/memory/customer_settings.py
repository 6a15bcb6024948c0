"""The memory store's operations of ``transport/protocols/customer_settings.py``."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import islice
from typing import Any

from taskmq.transport.memory.core import MemoryCore
from taskmq.transport.memory.records import QueueRecord
from taskmq.transport.protocols.customer_settings import NO_RECORD, SLICE, CustomerSettings, inherit_plan


class MemoryCustomerSettings(MemoryCore):
    """Keep the records of customers, and copy them into new queues."""

    def change_customer(self, code: str, changes: Mapping[str, Any]) -> None:
        with self._lock:
            record = self._customers[code] = self.customer_record(code)._replace(**changes)
            if record == NO_RECORD:
                del self._customers[code]

    def customer_record(self, code: str) -> CustomerSettings:
        with self._lock:
            self._now()
            return self._customers.get(code, NO_RECORD)

    def customer_records(self, after: str) -> dict[str, CustomerSettings]:
        with self._lock:
            self._now()
            codes = islice(self._customers.irange(after, inclusive=(False, True)), SLICE)
            return {code: self._customers[code] for code in codes}

    def inherited_queues(self, queues: Sequence[str]) -> set[str]:
        with self._lock:
            self._now()
            return {name for name in queues if name in self._queues and self._queues[name].has_inherited}

    def inherit_slice(self, queue: str, *, creates_queue: bool) -> bool:
        with self._lock:
            self._now()
            record = self._queue(queue) if creates_queue else self._queues.get(queue)
            return record is not None and self._copy_slice(record) and not record.has_inherited

    def _copy_slice(self, queue: QueueRecord) -> bool:
        """Copy the next records into a queue that lacks them. Return whether there were any."""
        if queue.has_inherited:
            return False
        records = self.customer_records(queue.last_inherited)
        queue.has_inherited = len(records) < SLICE
        queue.last_inherited = "" if queue.has_inherited else next(reversed(records))
        if not records:
            return False
        self._promote(queue, self._now())
        for code, record in records.items():
            partition = queue.partition_for(code)
            inherit_plan(partition, record)
            partition.paused |= record.paused
            queue.follow_settings(partition)
        queue.finish_operation()
        self._work.notify_all()
        return True
