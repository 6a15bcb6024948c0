"""The network between the simulated processes and the store, with latency, outages and lost responses."""

import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from random import Random
from typing import Any

from taskmq import OutcomeUnknown, TransportUnavailable
from taskmq._stores.base import Store, Wait
from tests.support.recount import find_miscounts
from tests.system.simulation.history import STORE, History, Incident
from tests.system.simulation.runtime import World

LOSS_RATE = 0.1
"""The share of responses that are lost during the incident ``lossy``."""
FAULT_KINDS = ("refused", "lost", "killed")
_IDLE_CALLS = frozenset(
    {"wait", "maintain", "lock", "unlock", "heartbeat", "now", "claim", "workers", "extend", "get", "find", "stats"}
    | {"claim_deaths", "aborted", "pending_links", "records_endings", "due_schedules", "stale_workflows"}
    | {"load_checkpoints", "queue_names", "samples", "keep_sample", "pending_orders", "take_retired_ids"}
)
"""Calls that make no task ready, or that idle workers repeat by themselves."""
_ROUTINE_CALLS = frozenset(
    {"workers", "follow_apps", "limit_definitions", "declare_aborted_hook", "lock", "heartbeat", "schedules", "wait"}
    | {"maintain", "due_schedules", "stale_workflows", "take_retired_ids", "pending_links", "pending_orders"}
    | {"claim_deaths", "aborted"}
)
"""Calls that a worker makes at its start or at intervals, whichever tasks it runs."""

_operation: ContextVar[str | None] = ContextVar("operation", default=None)

RECOUNTED_CALLS = ("claim", "settle", "settle_and_claim", "cancel")
"""After these calls, a SQL store's counters are compared with its tasks."""


@dataclass(frozen=True)
class CallFault:
    """The failure of an operation's n-th store call.

    ``operation`` is a label of ``operation()``, or a process's name. The call is ``refused`` without an effect, takes
    effect but its response is ``lost``, or takes effect and its process is ``killed``.
    """

    operation: str
    number: int
    kind: str
    counts_routine_calls: bool = True
    """Whether ``number`` also counts the calls of a worker's start and timers. Otherwise, those calls never fail."""

    def __str__(self) -> str:
        return f"{self.operation}:{self.number}:{self.kind}"


@contextmanager
def operation(label: str) -> Iterator[None]:
    """Count the store calls of a block under this label."""
    token = _operation.set(label)
    try:
        yield
    finally:
        _operation.reset(token)


class Network:
    def __init__(self, world: World, history: History, seed: int, latency: float, fault: CallFault | None) -> None:
        self.miscounts, self.read_records = history.miscounts, history.read_records
        self.down_until: dict[str, float] = defaultdict(float)
        """The end of an outage, by the name of the process that is cut off, or ``STORE``."""
        self.lossy_until = 0.0
        self.failed_call: str | None = None
        """The store method at which the ``CallFault`` has happened."""
        self.on_kill: Callable[[], None] = world.kill_current_process
        self.changes = threading.Condition()
        self._world = world
        self._history = history
        self._random = Random(f"network {seed}")
        self._latency = latency
        self._fault = fault
        self._call_count = 0

    def call(self, name: str, method: Callable[[], Any]) -> Any:
        """Make one store call from the current thread."""
        if self._world.atomic_depth:
            return method()
        process = self._world.current.process.name
        fault = self._count_call(name, process)
        self._travel()
        if fault == "refused" or self._is_down(process):
            raise TransportUnavailable("the store is unreachable")
        result = method()
        if name not in _IDLE_CALLS:
            with self.changes:
                self.changes.notify_all()
        if fault == "killed":
            self.on_kill()
        self._travel()
        is_lost = self._world.now < self.lossy_until and self._random.random() < LOSS_RATE
        if fault == "lost" or is_lost or self._is_down(process):
            raise OutcomeUnknown("the response was lost")
        return result

    def _count_call(self, name: str, process: str) -> str | None:
        """Return the kind of fault for this call, if it is the chosen one."""
        fault = self._fault
        if fault is None or fault.operation not in (_operation.get(), process):
            return None
        if name in _ROUTINE_CALLS and not fault.counts_routine_calls:
            return None
        self._call_count += 1
        if self._call_count != fault.number:
            return None
        self.failed_call = name
        self._history.observe("fault", process, f"{name} is {fault.kind}")
        self._history.incidents.append(Incident("lossy", STORE, self._world.now, self._world.now + 1))
        return fault.kind

    def _travel(self) -> None:
        time.sleep(self._latency * min(self._random.expovariate(1), 3))

    def _is_down(self, process: str) -> bool:
        return self._world.now < max(self.down_until[STORE], self.down_until[process])


class Connection:
    """One process's view of a store.

    A real store's ``wait`` would block in real time. With ``emulates_wait``, it returns after any process's write.
    """

    def __init__(self, store: Store, network: Network, *, emulates_wait: bool) -> None:
        self.allows_shared_polls = False
        self.is_shared, self.awatch, self.message_sizes = True, store.awatch, store.message_sizes
        self._store = store
        self._network = network
        self._emulates_wait = emulates_wait

    def close(self) -> None:
        """Leave the store open, because the processes of a run share the memory store."""

    def wake(self) -> None:
        self._store.wake()
        with self._network.changes:
            self._network.changes.notify_all()

    def wait(self, params: Wait) -> bool:
        def wait_for_write() -> bool:
            with self._network.changes:
                return self._network.changes.wait(params.timeout)

        return self._network.call("wait", wait_for_write if self._emulates_wait else lambda: self._store.wait(params))

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._store, name)
        if not callable(attribute):
            return attribute

        def call(*args: Any, **kwargs: Any) -> Any:
            result = attribute(*args, **kwargs)
            if name == "get":
                self._network.read_records.update((task.id, task) for task in result if task is not None)
            if name in RECOUNTED_CALLS:
                self._network.miscounts += [f"after {name}, {text}" for text in find_miscounts(self._store)]
            return result

        return lambda *args, **kwargs: self._network.call(name, lambda: call(*args, **kwargs))
