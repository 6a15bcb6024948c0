"""Eligibility checks for a claim: whether the worker can run a task, and whether its limit has a free slot.

``MemoryGate`` is the *gate* that the claim rule (``policy/claim.py``) consults for each task. The rule identifies a
task by its sort key, in which ``key[SEQ]`` is the task's number. A *spec* is a task's handler and version, and whether
it has a limit (``keyed``).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence

from taskmq.policy.granted_tasks import GrantedFirst
from taskmq.policy.limits import Parking
from taskmq.policy.order import SEQ, Key
from taskmq.policy.parked_lists import IsOwn
from taskmq.transport.base import Reserve
from taskmq.transport.memory.ready_lists import Spec
from taskmq.transport.memory.records import PartitionRecord, QueueRecord


def own_lists(claim: Reserve, queues: Sequence[QueueRecord]) -> IsOwn:
    """Return the function that tells limit keys which of their parked lists this claim can run."""
    names = {queue.name for queue in queues if not queue.paused}

    def is_own(queue: str, handler: str) -> bool:
        name, _, version = handler.partition("\t")
        is_accepted = claim.handlers is None or (name, version) in claim.handlers
        return queue in names and claim.keys and is_accepted and (name, version) not in claim.without

    return is_own


class MemoryGate:
    """The eligibility checks for one queue in one claim."""

    def __init__(self, queue: QueueRecord, claim: Reserve, parking: Parking, is_own: IsOwn) -> None:
        self._is_own = is_own
        self._queue = queue
        self._pairs = None if claim.handlers is None else set(claim.handlers)
        self._without = set(claim.without)
        self._keys = claim.keys
        self.restricted = not claim.takes_all
        """Whether the claim excludes some tasks."""
        self.may_park = parking.may_park
        self.granted_orders: dict[str, GrantedFirst] = {}
        """The order of each flow with granted tasks, by code."""

    def runs(self, spec: Spec) -> bool:
        """Return whether the claim can run tasks with this spec."""
        pair = (spec.handler, spec.version)
        is_accepted = (self._pairs is None or pair in self._pairs) and pair not in self._without
        return is_accepted and (self._keys or not spec.keyed)

    def hides(self, key: Key) -> bool:
        """Return whether the claim cannot run the task."""
        return not self.runs(self._queue.tasks[key[SEQ]].spec)

    def shares_list(self, key: Key, granted_key: Key) -> bool:
        """Return whether two tasks have the same handler and limit key."""
        task, granted_task = self._queue.tasks[key[SEQ]], self._queue.tasks[granted_key[SEQ]]
        if task.limit is None or granted_task.limit is None:
            return False
        return (task.spec, task.limit.key) == (granted_task.spec, granted_task.limit.key)

    def granted_first(self, partition: PartitionRecord, ready_keys: Iterator[Key]) -> Callable[[int], list[Key]]:
        """Return a reader of a flow's ready tasks that puts its granted tasks first."""
        order = self.granted_orders[partition.code] = GrantedFirst(ready_keys, partition.granted, self, lambda _: True)
        return order.read

    def full(self, key: Key) -> bool:
        """Return whether the task's limit has no room for it."""
        task = self._queue.tasks[key[SEQ]]
        return task.limit is not None and not self._queue.limits.may_start(*task.in_line(), self._is_own)

    def start(self, key: Key) -> None:
        """Take a slot of the task's limit."""
        task = self._queue.tasks[key[SEQ]]
        if task.limit is not None:
            self._queue.limits.start(*task.in_line())
