"""The interface of a SQL engine: transactions, reads and waiting. ``session.py`` declares its statements."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol, Self, TypeVar

from taskmq._utils.clock import Clock
from taskmq.policy.quota import Allowance
from taskmq.policy.workflow import Stage
from taskmq.transport.base import (
    Capabilities,
    Find,
    Finding,
    LimitInfo,
    Line,
    Order,
    PartitionInfo,
    QueueStats,
    Reserve,
    Reserved,
    Wait,
)
from taskmq.transport.queue_config import StoredConfig
from taskmq.transport.scheduling import DueSchedules, ScheduleRow
from taskmq.transport.server_store import Keyed
from taskmq.transport.sql.fast_session import Notice
from taskmq.transport.sql.rows import (
    Due,
    QueueRanking,
    RateRow,
    Row,
)
from taskmq.transport.sql.session import Session

T = TypeVar("T")


class Queries(Protocol):
    """Read-only queries on committed data, without locks. Operations do not rely on them for correctness."""

    def queue_configs(self, names: Sequence[str]) -> dict[str, StoredConfig]:
        """Return the settings of those of these queues that have been configured."""
        ...

    def by_id(self, task_ids: Sequence[str]) -> list[Row]:
        """Return these tasks as rows for ``inspect.task_info``."""
        ...

    def unreported(self, queues: Sequence[str], limit: int) -> list[str]:
        """Return the ids of aborted tasks that have not been reported."""
        ...

    def newest(self) -> int:
        """Return the highest seq of an unfinished task, or 0 if there is none."""
        ...

    def in_wait(self, queue: str, partition: str | None, until: int) -> list[int]:
        """Return some seqs, up to ``until``, of a queue's or partition's waiting tasks. Empty means none are left."""
        ...

    def held_by(self, worker: str) -> list[Row]:
        """Return the tasks that a worker or session holds, in the format of ``by_id``."""
        ...

    def keyed(self, queue: str, keys: Sequence[str], now: int) -> dict[str, Keyed]:
        """Return the holders of these idempotency keys."""
        ...

    def find(self, params: Find, now: int) -> tuple[list[Row], str | None]:
        """Return one page of tasks and its cursor."""
        ...

    def waiting(self, queues: Sequence[str], after: int, limit: int) -> list[Row]:
        """Return the waiting tasks of these queues in ``seq`` order, for ``statements.transfer``."""
        ...

    def queues_with(self, handler: str, now: int) -> list[str]:
        """Return the queues in which a task of this handler is ready or may be due."""
        ...

    def queue_names(self) -> list[str]:
        """Return the sorted names of all queues."""
        ...

    def stats(self, queues: Sequence[str], now: int) -> list[QueueStats]:
        """Return statistics for the named queues, or for all queues, ordered by name."""
        ...

    def line(self, params: Line, now: int) -> tuple[list[Row], str | None]:
        """Return one page of a queue's tasks in one state, and its cursor."""
        ...

    def partitions(
        self,
        queue: str,
        codes: Sequence[str],
        stopped: bool,
        after: str | None = None,
        limit: int | None = None,
        by: Order = "code",
    ) -> list[PartitionInfo]:
        """Return the live partitions, or only those in ``codes``, ordered by code or turn."""
        ...

    def handler_ids(self, queues: Sequence[str], pairs: Collection[tuple[str, str]]) -> list[int]:
        """Return the ids of these (handler, version) pairs in these queues."""
        ...

    def workers(self, now: int) -> list[str]:
        """Return the rows of the live workers as JSON."""
        ...

    def samples(self, slots: Sequence[int]) -> dict[int, str]:
        """Return the samples in these slots."""
        ...

    def checkpoints(self, task_ids: Sequence[str], key: str | None) -> Sequence[Sequence[str]]:
        """Return task id, key and data of these tasks' values, or only of those with ``key``."""
        ...

    def checkpoint_owners(self, task_ids: Sequence[str]) -> dict[str, bool]:
        """Return whether each task exists, for those of these tasks that have values."""
        ...

    def checkpoint_owners_after(self, after: str, limit: int) -> dict[str, bool]:
        """Return the same for the next tasks that have values, in id order, across all namespaces."""
        ...

    def limits(self, keys: Sequence[str]) -> list[LimitInfo]:
        """Return the limit keys that have running or parked tasks, or only ``keys``."""
        ...

    def booked(self, keys: Sequence[str], now: int) -> list[RateRow]:
        """Return the bookings and windows that have not ended, of these keys or of all."""
        ...

    def next_token(self, queues: Sequence[str]) -> int | None:
        """Return when the next rate token becomes available for a parked task of these queues."""
        ...

    def spent(self, now: int, limit: int) -> list[str]:
        """Return keys whose rate tokens are all replenished."""
        ...

    def schedules(self, names: Sequence[str]) -> list[ScheduleRow]:
        """Return the named schedules, or all schedules, ordered by name."""
        ...

    def schedule_names(self) -> list[str]:
        """Return the sorted names of all schedules."""
        ...

    def due_schedules(self, now: int, until: int, far: int, limit: int) -> DueSchedules:
        """Return the schedules that are due by ``until`` or later than ``far``."""
        ...

    def stages(self, workflow: str) -> list[Stage]:
        """Return the stages of a workflow, the root's first."""
        ...

    def stages_between(self, workflow: str, first: int, last: int) -> list[Stage]:
        """Return the root's stage and the stages in this range of steps, in order."""
        ...

    def stale_workflows(self, now: int, limit: int) -> list[str]:
        """Return workflows that are due for a check."""
        ...

    def allowances(self) -> tuple[Allowance, Allowance]:
        """Return the submit and start quotas of the namespace's application, with their current usage."""
        ...

    def due_places(self, kind: str, now: int) -> list[str]:
        """Return the namespaces, across the whole database, that the query ``kind`` of ``due.PLACES`` finds."""
        ...

    def due(self, now: int, after: str) -> Due:
        """Return the pending maintenance work. ``after`` is the ``last`` of the previous result."""
        ...


class Engine(Protocol):
    """An open database, which runs transactions and notifies idle workers."""

    name: str
    capabilities: Capabilities
    clock: Clock
    """This process's estimate of the store's clock. It is used for sleeping and for display."""

    restart: float
    """Seconds to wait for an unreachable server, or 0 if the database has no server."""

    @property
    def batch(self) -> int:
        """The batch size of the engine's sessions."""
        ...

    @property
    def plain(self) -> bool:
        """Whether sessions can enqueue plain tasks without locking a queue."""
        ...

    @property
    def fast(self) -> bool:
        """Whether sessions support the fast path."""
        ...

    def for_namespace(self, namespace: str) -> Self:
        """Return an engine for another namespace that shares these connections. Closing one engine closes all."""
        ...

    def write(self, work: Callable[[Session], T], *, renewal: bool = False, long: bool = False) -> T:
        """Run ``work`` in a transaction and return after the commit. ``work`` may be run again after a conflict.

        ``renewal`` marks work that renews a lease and must not queue behind other work. ``long`` marks work that may be
        slow.
        """
        ...

    def within(self, connection: object, queues: Sequence[str], work: Callable[[Session], T]) -> T:
        """Run ``work`` in the open transaction of the caller's connection, without committing.

        If ``work`` fails, its changes are rolled back. ``queues`` cannot be deleted until the transaction ends, and
        their waiting workers wake up when the caller commits. Raises InvalidArgument for an unsuitable connection.
        """
        ...

    def read(self, work: Callable[[Queries], T], *, long: bool = False) -> T:
        """Run ``work`` on committed data. ``long`` marks work that may be slow."""
        ...

    def rank_queues(self, queues: Sequence[str], maximum: int, now: int, *, accepts_all_tasks: bool) -> QueueRanking:
        """Rank a large set of queues and return the first ``maximum`` in serving order.

        ``accepts_all_tasks`` means that the claim accepts every task. If ``maximum`` queues have work, anything due
        after ``now`` may be omitted.
        """
        ...

    def notice(self, queues: Collection[str]) -> Notice | None:
        """Return a notification like that of ``signal`` for the next commit to send, if one is due."""
        ...

    def claim_begins(self, claim: Reserve) -> Callable[[Reserved], None]:
        """Return a function that records the result of this claim, so that the next ``wait`` can poll less."""
        ...

    def signal(self, queues: Iterable[str] | None = None, *, notified: bool = False) -> None:
        """Announce a commit by this process that may have made tasks claimable in ``queues``, or anywhere for None.

        An empty ``queues`` means that tasks have finished without making any claimable. ``notified`` means that other
        processes need no notification, because the commit has carried the ``notice``.
        """
        ...

    def wait(self, params: Wait, now: Callable[[], int], without: Sequence[int]) -> bool:
        """Block until the queues have a claimable task whose handler id is not in ``without``."""
        ...

    def watch(self, task_id: str, timeout: float) -> bool:
        """Block until the task has finished or been deleted."""
        ...

    def checkup(self) -> list[Finding]:
        """Return problems with the database and its settings."""
        ...

    def damage(self) -> list[Finding]:
        """Return problems that only a scan of all data can find."""
        ...

    def wake(self) -> None:
        """Make every wait return."""
        ...

    def close(self) -> None:
        """Close every connection."""
        ...
