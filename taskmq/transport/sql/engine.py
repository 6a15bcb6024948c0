"""What a SQL engine is to the store: transactions, reads, and how it waits. Its statements are in ``session.py``."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Protocol, Self, TypeVar

from taskmq.clock import Clock
from taskmq.policy.allowance import Allowance
from taskmq.policy.steps import Stage
from taskmq.transport.base import (
    Capabilities,
    Find,
    Finding,
    LimitInfo,
    Line,
    Order,
    PartitionInfo,
    QueueStats,
)
from taskmq.transport.scheduling import DueSchedules, ScheduleRow
from taskmq.transport.serving import Keyed
from taskmq.transport.settings import StoredConfig
from taskmq.transport.sql.rows import (
    Due,
    Found,
    RateRow,
    Row,
)
from taskmq.transport.sql.session import Session

T = TypeVar("T")


class Queries(Protocol):
    """Reads for operators, from what is committed; nothing is decided on them."""

    def queue_configs(self, names: Sequence[str]) -> dict[str, StoredConfig]:
        """The settings of those of these queues that somebody has configured."""
        ...

    def by_id(self, task_ids: Sequence[str]) -> list[Row]:
        """Rows as ``inspect.task_info`` takes them."""
        ...

    def newest(self) -> int:
        """The highest seq of a task that has not ended; 0: there is none."""
        ...

    def in_wait(self, queue: str, partition: str | None, until: int) -> list[int]:
        """Seqs of some tasks that wait in a queue, or in a partition, up to this one; none: there are no more."""
        ...

    def held_by(self, worker: str) -> list[Row]:
        """What a worker or session holds; rows as of ``by_id``."""
        ...

    def keyed(self, queue: str, keys: Sequence[str], now: int) -> dict[str, Keyed]:
        """Who has these idempotency keys."""
        ...

    def find(self, params: Find, now: int) -> tuple[list[Row], str | None]:
        """One page, and its cursor."""
        ...

    def waiting(self, queues: Sequence[str], after: int, limit: int) -> list[Row]:
        """Those of these queues' tasks that do not run, in order of ``seq``; for ``statements.moving``."""
        ...

    def queues_with(self, handler: str, now: int) -> list[str]:
        """Queues in which a task of this handler stands in line, or where it may be due."""
        ...

    def queue_names(self) -> list[str]:
        """The names of all queues, in order."""
        ...

    def stats(self, queues: Sequence[str], now: int) -> list[QueueStats]:
        """The named queues, or all, ordered by name."""
        ...

    def line(self, params: Line, now: int) -> tuple[list[Row], str | None]:
        """One page of a queue's tasks in one state, and its cursor."""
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
        """The live partitions, or those of these codes, ordered by code or turn."""
        ...

    def handler_ids(self, queues: Sequence[str], pairs: Collection[tuple[str, str]]) -> list[int]:
        """The ids of these (handler, version) pairs in these queues."""
        ...

    def workers(self, now: int) -> list[str]:
        """The live workers' rows, JSON."""
        ...

    def samples(self, slots: Sequence[int]) -> dict[int, str]:
        """What is kept in these slots."""
        ...

    def limits(self, keys: Sequence[str]) -> list[LimitInfo]:
        """Concurrency limits with tasks running or parked, or those of these keys."""
        ...

    def booked(self, keys: Sequence[str], now: int) -> list[RateRow]:
        """Return the bookings and windows that have not ended, of these keys or of all."""
        ...

    def next_token(self, queues: Sequence[str]) -> int | None:
        """When the next token comes for a parked task of these queues."""
        ...

    def spent(self, now: int, limit: int) -> list[str]:
        """Keys whose tokens are all back."""
        ...

    def schedules(self, names: Sequence[str]) -> list[ScheduleRow]:
        """These schedules, or all, ordered by name."""
        ...

    def schedule_names(self) -> list[str]:
        """The names of all schedules, in order."""
        ...

    def due_schedules(self, now: int, until: int, far: int, limit: int) -> DueSchedules:
        """Schedules that are due until then, or only far from now."""
        ...

    def stages(self, workflow: str) -> list[Stage]:
        """The stages of a workflow, the root's first."""
        ...

    def stages_between(self, workflow: str, first: int, last: int) -> list[Stage]:
        """Return the root's stage and the stages in this range of steps, in order."""
        ...

    def stale_workflows(self, now: int, limit: int) -> list[str]:
        """Workflows that somebody should look at."""
        ...

    def allowances(self) -> tuple[Allowance, Allowance]:
        """What the namespace's application may submit and start, and what it has."""
        ...

    def due_places(self, kind: str, now: int) -> list[str]:
        """Namespaces of the whole database that one of ``due.PLACES`` finds."""
        ...

    def due(self, now: int, after: str) -> Due:
        """What housekeeping would find to do; a look that writes nothing. ``after``: ``last`` of the look before."""
        ...


class Engine(Protocol):
    """A database that is open: how work reaches it, and how an idle worker hears of it."""

    name: str
    capabilities: Capabilities
    clock: Clock
    """The store's clock as far as this process knows it: to sleep by, and to show times by."""

    restart: float
    """Seconds for which a server that is away is waited for; 0 where there is none."""

    @property
    def batch(self) -> int:
        """That of its sessions."""
        ...

    @property
    def plain(self) -> bool:
        """Whether its sessions publish plain tasks without locking a queue."""
        ...

    @property
    def fast(self) -> bool:
        """Whether its sessions know the fast path."""
        ...

    def beside(self, namespace: str) -> Self:
        """An engine for another namespace over the same connections. Whoever closes one of them closes all."""
        ...

    def write(self, work: Callable[[Session], T], *, vital: bool = False, long: bool = False) -> T:
        """Run ``work`` in a transaction; returns when it is committed. It may be run again after a conflict.

        ``vital``: it keeps a lease alive, so it must not wait for the others' turn. ``long``: it may take its time.
        """
        ...

    def within(self, connection: object, queues: Sequence[str], work: Callable[[Session], T]) -> T:
        """Run ``work`` in the open transaction of a user's connection, undo it there if it fails, commit nothing.

        Nobody deletes these queues before it ends.

        Whoever waits for these queues is woken when the user commits. Raises InvalidArgument for what is no such
        connection.
        """
        ...

    def read(self, work: Callable[[Queries], T], *, long: bool = False) -> T:
        """Run ``work`` on what is committed. ``long``: it may take its time."""
        ...

    def standing(self, queues: Sequence[str], most: int, now: int, *, sure: bool) -> Found:
        """How very many queues stand, with the first ``most`` in turn; ``sure``: for who takes whatever comes.

        If ``most`` queues have work, anything due after ``now`` may be left out.
        """
        ...

    def signal(self, queues: Iterable[str] | None = None) -> None:
        """Say that this process has committed what may make tasks of these queues (None: of any) claimable.

        No queues: tasks have ended, which makes none claimable.
        """
        ...

    def wait(self, queues: Sequence[str], timeout: float, now: Callable[[], int], without: Sequence[int]) -> bool:
        """Block until something of these queues can be claimed that has none of the handlers ``without``."""
        ...

    def watch(self, task_id: str, timeout: float) -> bool:
        """Block until the task is among the ended ones or gone."""
        ...

    def checkup(self) -> list[Finding]:
        """What is wrong with the database and its settings."""
        ...

    def damage(self) -> list[Finding]:
        """What only a look at all of its data shows."""
        ...

    def wake(self) -> None:
        """Make every wait return."""
        ...

    def close(self) -> None:
        """Close every connection."""
        ...
