"""Read and repair ``failures:<q>``, the index of a queue's failed tasks by customer (``lua/include/ending.lua``).

Version 2.0 adds and removes failed tasks without changing the index. A removal makes the sizes of the index and of
``dead:<q>`` differ. An addition leaves the latest failure without an entry, and the scripts then add no further entry
until a read has repaired the index. The sizes alone would miss an addition together with a removal.
"""

from contextlib import suppress

from taskmq._stores.redis.client.pipeline import Command
from taskmq._stores.redis.client.scripts import script
from taskmq._stores.redis.inspect import PAGE_SIZE, RedisInspect
from taskmq._stores.redis.listing import HEADER_BYTES
from taskmq._stores.redis.partition_state import ID_LENGTH, PartitionState, possibly_stopped
from taskmq._utils.paging import pages_of
from taskmq.errors import TaskMQError

FIND_FAILURES = script("find_failures")


class RedisFailureIndex(RedisInspect):
    """The listing of held orders."""

    def held_codes(self, queue: str, limit: int | None, customer: str | None = None) -> list[str]:
        """Return the first codes of the held partitions, or of those that this customer's tasks hold."""
        if customer is None:
            states = (item for fields in self._scan_states(queue) for item in possibly_stopped(fields))
            return sorted({code.decode() for code, state in states if state.held_by})[:limit]
        customer_hash = _hash_of(customer)
        entries = self._run(FIND_FAILURES, queue, customer_hash, key_group=self._key_group(queue), idempotent=True)
        if entries == 0:
            entries = [entry for entry, score in self._repair_failure_index(queue).items() if score == customer_hash]
        tasks = [(queue, entry[:ID_LENGTH].decode()) for entry in entries]
        code_by_id = {
            task_id: record.strings[b"p"]
            for (_, task_id), record in zip(tasks, self._read_records(tasks, HEADER_BYTES), strict=True)
            if record is not None and record.strings.get(b"c") == customer
        }
        key = self._at_queue(queue).of_queue("flows", queue)
        replies = self._commands([("HGET", key, code) for code in code_by_id.values()])
        pairs = zip(code_by_id.items(), map(PartitionState, replies), strict=True)
        return sorted(code for (task_id, code), state in pairs if state.held_by == task_id)[:limit]

    def _repair_failure_index(self, queue: str) -> dict[bytes, int]:
        """Update the index, and return the customer's hash for each entry. The latest failure is added last."""
        key, dead_key = (self._at_queue(queue).of_queue(structure, queue) for structure in ("failures", "dead"))
        hashes = {entry: score for score, entry in self._members_after(key)}
        entries = [b"%s:%d" % (task_id, failed_at) for failed_at, task_id in self._members_after(dead_key)]
        writes: list[Command] = [("ZREM", key, entry) for entry in hashes.keys() - entries]
        for page in pages_of([entry for entry in entries if entry not in hashes], PAGE_SIZE):
            records = self._read_records([(queue, entry[:ID_LENGTH].decode()) for entry in page], HEADER_BYTES)
            for entry, record in zip(page, records, strict=True):
                if record is not None:
                    hashes[entry] = _hash_of(record.strings.get(b"c", ""))
                    writes.append(("ZADD", key, hashes[entry], entry))
        with suppress(TaskMQError):  # a read must also work with a read-only user or a full server
            self._commands(writes)
        return hashes


def _hash_of(customer: str) -> int:
    return int.from_bytes(customer.encode()) % 4294967291
