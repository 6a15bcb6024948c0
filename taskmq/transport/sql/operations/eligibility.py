"""Eligibility checks for a claim: whether the worker can run a task, and whether its limit has a free slot.

reserve.py passes a ``SqlGate`` for each queue to the claim rule (policy/claim.py), which calls it for each task that it
considers. A task is represented by its sort ``Key``, which ends with its seq and handler id. A *keyed* handler id is
one whose tasks have a limit. A *lane* is a ready list's id, which for unpartitioned tasks is the negated handler id.
"""

from __future__ import annotations

from taskmq.policy.limits import Parking
from taskmq.policy.order import HANDLER_ID, SEQ, Key, band_of
from taskmq.queue import Limit
from taskmq.transport.base import Reserve
from taskmq.transport.sql.operations.queue_state import QueueState
from taskmq.transport.sql.operations.ready_lists import ReadyLists


class SqlGate:
    """The eligibility checks for one queue in one claim.

    * ``handlers``: the ids of the handlers that the claim can run, or None for all handlers of the queue.
    * ``pages``: the sort keys read so far, whose limits are fetched together.
    * ``ready_lists``: the reader of the partitions' keys.
    """

    def __init__(self, queue_state: QueueState, claim: Reserve, parking: Parking) -> None:
        self._queue_state = queue_state
        self._keyed = queue_state.limited_handler_ids() if queue_state.row.limited else frozenset()
        self._limits: dict[int, Limit] = {}
        self.pages: list[list[Key]] = []
        self.ready_lists = ReadyLists(queue_state.session, self.pages)
        self.may_park = parking.may_park
        self.handlers: frozenset[int] | None = None
        if not claim.takes_all:
            pairs = None if claim.handlers is None else set(claim.handlers)
            runnable_ids = {
                handler_id
                for (name, version, keyed), handler_id in queue_state.handlers.items()
                if (pairs is None or (name, version) in pairs)
                and (name, version) not in claim.without
                and (claim.keys or not keyed)
            }
            self.handlers = None if len(runnable_ids) == len(queue_state.handlers) else frozenset(runnable_ids)

    def needed(self) -> bool:
        """Return whether any check applies."""
        return bool(self._keyed) or self.handlers is not None

    def lanes(self) -> list[int]:
        """Return the ready lists of unpartitioned tasks that the claim can run."""
        return self._queue_state.lanes() if self.handlers is None else [-number for number in sorted(self.handlers)]

    def hides(self, key: Key) -> bool:
        """Return whether the claim cannot run the task."""
        return self.handlers is not None and key[HANDLER_ID] not in self.handlers

    def full(self, key: Key) -> bool:
        """Return whether the task's limit has no free slot."""
        if key[HANDLER_ID] not in self._keyed:
            return False
        limit = self._limit(key[SEQ])
        limits = self._queue_state.limits
        if limits.peek(limit).admits(key[HANDLER_ID], limit, band_of(key)):
            return False
        if limit.budget is not None:
            limits.change(limit).block(key[HANDLER_ID], limit, band_of(key))
        return True

    def start(self, key: Key) -> None:
        """Take a slot of the task's limit."""
        if key[HANDLER_ID] in self._keyed:
            limit = self._limit(key[SEQ])
            self._queue_state.limits.change(limit).start(limit, key[HANDLER_ID], band_of(key))

    def limit(self, key: Key) -> Limit:
        """Return the limit of a task for which ``full`` returned True."""
        return self._limits[key[SEQ]]

    def _limit(self, seq: int) -> Limit:
        """Return a task's limit. On a cache miss, also load the limits of all other tasks read so far."""
        if seq not in self._limits:
            unknown = {
                key[SEQ] for page in self.pages for key in page if key[HANDLER_ID] in self._keyed
            } - self._limits.keys()
            self._limits.update(self._queue_state.session.limits_of(sorted({seq, *unknown})))
            self._queue_state.limits.load(self._limits.values())
        return self._limits[seq]
