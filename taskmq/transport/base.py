"""The seam between the queue and its stores.

``Transport`` is what publishing and working need; ``Inspect`` is what operators need. Both are synchronous,
thread-safe and batch-first; every verb takes one frozen params object, so a new field touches only the stores that
care. What the verbs mean is fixed by the design page ``model.md``; a store that cannot do something says so in
``limitations`` and the conformance suite skips exactly what is named there.

Times are microseconds since the epoch by the store's clock; durations are microseconds.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal, Protocol, runtime_checkable

import msgspec

from taskmq.errors import InvalidArgument
from taskmq.message import Delivery, Message
from taskmq.outcome import Outcome
from taskmq.policy.steps import Stage
from taskmq.policy.window import Window
from taskmq.queue import QueueConfig
from taskmq.state import Progress, TaskInfo, TaskState

PUBLISH_BATCH = 1000
"""Most messages in one publish (defaults.md)."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Capabilities:
    """What a store can do beyond the model's minimum. App, docs and conformance suite read this record."""

    durable: bool
    """Survives the end of this process."""
    shared: bool
    """Several processes can use it at once."""
    records: bool = True
    """Shows tasks that run or have ended, with their results."""
    waiting: bool = True
    """Shows tasks that wait."""
    keys: bool = True
    """Knows idempotency keys."""


# ── publish ──────────────────────────────────────────────────────────────────────────────────────────────────────────


class Publish(msgspec.Struct, frozen=True, kw_only=True):
    """Store these messages in this order, all or none."""

    messages: Sequence[Message]


class Receipt(msgspec.Struct, frozen=True, gc=False):
    """One published message: its task's id, and whether the key had been published before (then the first id)."""

    id: str
    duplicate: bool


# ── reserve ──────────────────────────────────────────────────────────────────────────────────────────────────────────


class Reserve(msgspec.Struct, frozen=True, kw_only=True):
    """Claim up to ``limit`` tasks of these queues for ``worker``.

    ``lease``     microseconds, for queues that have no lease of their own
    ``handlers``  the (handler, version) pairs this claim can run; None: it takes what comes (model.md §8)
    ``without``   pairs that it leaves to others
    ``keys``      whether it takes tasks with a concurrency limit
    ``runs``      whether places that stay empty are filled with the tasks behind claimed ones of ordered partitions
                  (model.md §6); a claimer must not start such a task before the end of the one ahead of it is stored
    ``reservation``  a server's claim (serving.py): ``lease`` holds whatever the queue says, and its end blames nobody
    """

    queues: Sequence[str]
    limit: int
    worker: str
    lease: int = 30_000_000
    handlers: Sequence[tuple[str, str]] | None = None
    keys: bool = True
    runs: bool = True
    reservation: bool = False
    without: Sequence[tuple[str, str]] = ()

    @property
    def takes_all(self) -> bool:
        """Whether it can run whatever comes."""
        return self.handlers is None and self.keys and not self.without


class Reserved(msgspec.Struct, frozen=True, kw_only=True):
    """What a reserve brought.

    ``more``      the claim stopped early; reserve again before waiting
    ``next_due``  when the next task, blocked partition or lease of these queues falls due, or a rate lets one start;
                  None: nothing pending, or as many came as were asked for (then nobody is about to sleep).
                  The rate of a queue that is paused or has nothing in line may be left out: it lets nothing start
    """

    deliveries: list[Delivery]
    more: bool = False
    next_due: int | None = None


# ── settle, extend ───────────────────────────────────────────────────────────────────────────────────────────────────


class Settlement(msgspec.Struct, frozen=True, gc=False):
    """One delivery and how it ended.

    ``started_ago``: microseconds since its handler was started, by the worker's clock; None when it never was.
    """

    delivery: Delivery
    outcome: Outcome
    started_ago: int | None = None


class Settle(msgspec.Struct, frozen=True, kw_only=True):
    """End these deliveries, in this order. One lost lease does not stop the others."""

    items: Sequence[Settlement]


@dataclass(frozen=True, slots=True)
class Renewal:
    """One delivery whose lease is to be renewed, whether its handler has been started, and news of its progress."""

    delivery: Delivery
    started: bool
    progress: Progress | None = None
    """None: nothing new since the last renewal."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Extend:
    """Renew these leases by each delivery's own ``lease`` from now, and mark which of them are started.

    Also the way to mark a last attempt started before its handler runs (model.md §2).
    """

    items: Sequence[Renewal]


@dataclass(frozen=True, slots=True)
class Renewed:
    """Answer for one renewal: the new lease end, or None if the lease is lost; and whether a cancel is requested."""

    lease_until: int | None
    cancel: bool = False


# ── the rest ─────────────────────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True, kw_only=True)
class Maintain:
    """Promote what is due, reap ended leases, delete finished tasks whose retention is over: one bounded batch each."""

    limit: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Maintained:
    """What one maintain did; ``more``: at least one batch was full, so call again."""

    promoted: int = 0
    reaped: int = 0
    deleted: int = 0
    more: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Wait:
    """Block until work may be there in these queues, at most ``timeout`` seconds.

    ``without``  as in the claims that follow: what these leave to others is no work
    """

    queues: Sequence[str]
    timeout: float
    without: Sequence[tuple[str, str]] = ()


class Totals(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """How the attempts of one worker at tasks of one queue have ended since it started.

    ``failed``  those that are tried again; ``dead`` the last ones
    ``waits``   by priority: how long first attempts waited, from due until started, counted by ``WAITS``
    """

    succeeded: int = 0
    failed: int = 0
    dead: int = 0
    waits: dict[int, list[int]] = {}


WAITS = (5_000, 25_000, 100_000, 500_000, 1_000_000, 5_000_000, 30_000_000, 120_000_000, 600_000_000, 3_600_000_000)
"""Upper bounds of what ``Totals.waits`` counts, in microseconds. What took longer is its last number."""


@dataclass(frozen=True, slots=True, kw_only=True)
class WorkerInfo:
    """A worker's row in the worker table. ``seen_at`` is set by the store, ``clock`` is the worker's own then.

    ``queues``: names, and patterns such as ``api.*`` (``names.covers``).
    """

    id: str
    host: str
    pid: int
    queues: Sequence[str]
    pool: str
    concurrency: int
    version: str
    started_at: int
    handlers: Sequence[str] = ()
    running: int = 0
    held: int = 0
    clock: int = 0
    seen_at: int = 0
    schedules: Mapping[str, str] = field(default_factory=dict)
    """What its code declares: schedule → digest of the version."""
    misfits: Mapping[str, str] = field(default_factory=dict)
    """Handlers that it could not call with a task's arguments → why; it leaves such tasks to others."""
    totals: Mapping[str, Totals] = field(default_factory=dict)
    """Queue → how its attempts ended. Beyond 200 pairs of queue and handler all others are together, under ``""``."""


class Transport(Protocol):
    """A store as producers and workers use it.

    Every verb may raise TransportError (see its subclasses for what did and did not happen) and nothing of the
    driver's own. ``publish`` also raises IdempotencyConflict and QueueFull, both with nothing stored.
    """

    name: str
    capabilities: Capabilities
    limitations: Mapping[str, str]
    """Scenario of the conformance suite, or a family of them → why this store cannot do it."""

    def publish(self, params: Publish) -> list[Receipt]:
        """Store the messages, all or none; returns a receipt for each, in order.

        A message that is stored already, by its id, is a duplicate of itself: to send again after a lost answer is
        safe.
        """
        ...

    def reserve(self, params: Reserve) -> Reserved:
        """Claim the next tasks by the claim rule (model.md §5, §6); first promotes and reaps what is due there.

        A queue that is not there has none, and is not made.
        """
        ...

    def settle(self, params: Settle) -> list[bool]:
        """End deliveries; False where the lease was lost and nothing was changed. Repeating a settle is harmless."""
        ...

    def settle_and_reserve(self, settle: Settle, reserve: Reserve) -> tuple[list[bool], Reserved]:
        """Both, in this order, in as few exchanges as the store can."""
        ...

    def extend(self, params: Extend) -> list[Renewed]:
        """Renew leases and mark started tasks."""
        ...

    def maintain(self, params: Maintain) -> Maintained:
        """One bounded round of housekeeping over all queues; any process may call it at any time."""
        ...

    def wait(self, params: Wait) -> bool:
        """Block until work may be there (True), or the timeout is over or ``wake`` was called (False)."""
        ...

    def wake(self) -> None:
        """Make every blocked ``wait`` of this object return now."""
        ...

    def lock(self, name: str, owner: str, ttl: int) -> bool:
        """Take or renew the named lease for ``ttl`` microseconds; False while another owner holds it."""
        ...

    def unlock(self, name: str, owner: str) -> None:
        """Give the named lease back if ``owner`` holds it."""
        ...

    def heartbeat(self, worker: WorkerInfo, ttl: int) -> None:
        """Write the worker's row; it is forgotten ``ttl`` microseconds later unless written again."""
        ...

    def forget(self, worker_id: str) -> None:
        """Remove a worker's row."""
        ...

    def configure_queues(self, queues: Mapping[str, QueueConfig], overwrite: bool = False) -> dict[str, list[str]]:
        """Seed queues never configured before (all with ``overwrite``); returns drift: queue → field names."""
        ...

    def close(self) -> None:
        """Release what the store holds open; further verbs raise TransportError."""
        ...


# ── operators ────────────────────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True, kw_only=True)
class Find:
    """Which tasks to list; every given condition must hold. Newest first; ``after`` is the previous page's cursor.

    ``look``  the most records that a store needs to read where no index has just those that are meant. A page may have
              fewer tasks for it, even none, and go on all the same; None: it reads on until the page is full.
              Among more tasks than that, a store that has no index of their ids may list them in an order of its own,
              and one that moves on meanwhile twice
    """

    queue: str | None = None
    states: Sequence[TaskState] = ()
    handler: str | None = None
    partition: str | None = None
    tag: str | None = None
    after: str | None = None
    limit: int = 100
    look: int | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Found:
    """One page of tasks, and the cursor of the next one (None: this was the last)."""

    tasks: list[TaskInfo]
    cursor: str | None = None


MOST_SHOWN = 200
"""Most tasks that one ``line`` returns, unless they are brief."""
MOST_LOOKED_AT = 5000
"""Most records that one ``line`` reads."""
MOST_COUNTED = 10_000
"""What a look counts rather than knows, it counts so far."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Line:
    """Which tasks of one queue to list, all in one state and in its own order; every given condition must hold.

    ``state``      ``QUEUED``: as claims take them, a partition by its head; what cannot be claimed now – parked tasks,
                   partitions that stand still or have a worker – is not among them. Last come those that have fallen
                   due since a claim last looked.
                   ``SCHEDULED``, ``RETRYING``, ``WAITING``: soonest due first. ``RUNNING``: next end of a lease first.
                   ``FAILED``: latest death first. Those that ended otherwise have no order, and are refused
    ``partition``  a code. Of the tasks that are QUEUED this is its whole line, whether it stands still or not
    ``after``      the cursor of the page before
    ``limit``      most tasks to return: 200, or as many as are looked at if they are ``brief``
    ``look``       most records to read, 5,000. A page may have fewer tasks for it, even none, and go on all the same
    ``brief``      without arguments and what is stored beside them, results, attempts and tracebacks
    ``backwards``  from the other end. Not of those that are QUEUED

    Raises InvalidArgument for what is outside of that.
    """

    queue: str
    state: TaskState
    handler: str | None = None
    partition: str | None = None
    after: str | None = None
    limit: int = 50
    look: int = MOST_LOOKED_AT
    brief: bool = False
    backwards: bool = False

    def __post_init__(self) -> None:
        if self.state.terminal and self.state is not TaskState.FAILED:
            raise InvalidArgument(
                f"tasks that are {self.state} stand in no order: find them by their ids, or with find"
            )
        if self.backwards and self.state is TaskState.QUEUED:
            raise InvalidArgument("a line has one direction: backwards goes with tasks that are not QUEUED")
        _check_between("look", self.look, MOST_LOOKED_AT)
        _check_between("limit", self.limit, self.look if self.brief else MOST_SHOWN)


def _check_between(name: str, value: int, most: int) -> None:
    if not 1 <= value <= most:
        raise InvalidArgument(f"{name} {value} is not between 1 and {most}")


@dataclass(frozen=True, slots=True, kw_only=True)
class QueueStats:
    """A queue as it stands. Ages are microseconds; None where there is nothing to measure."""

    name: str
    config: QueueConfig
    scheduled: int = 0
    ready: int = 0
    running: int = 0
    retrying: int = 0
    dead: int = 0
    by_priority: Mapping[int, int] = field(default_factory=dict)
    """Ready tasks by priority."""
    by_handler: Mapping[str, int] = field(default_factory=dict)
    """Unfinished tasks by handler."""
    partitions: int = 0
    oldest_ready_age: int | None = None
    """How long the oldest has been ready of the tasks that are next: of each priority, the first unpartitioned one of
    each handler, and the head of the next partition. Tasks whose delay or lease has ended count from then, also
    while no worker has looked at the queue."""
    oldest: Mapping[int, int] = field(default_factory=dict)
    """The same by priority. An aging queue has one line for all of them, so there it has only what is first in that."""
    lagging: bool = False
    """More than 10,000 have fallen due since a worker last looked, or wait for a retry in line, and were not counted to
    their end. ``ready`` and ``by_priority`` are then at least what they say, but for such retries."""
    served: float = 0.0
    next_start_at: int | None = None
    """Under a rate: when the next start is allowed; None: now."""


@dataclass(frozen=True, slots=True, kw_only=True)
class PartitionInfo:
    """A partition with something in line, running or blocked."""

    queue: str
    code: str
    ordered: bool
    weight: int
    waiting: int
    running: int
    max_running: int | None = None
    blocked_until: int | None = None
    paused: bool = False
    held_by: str | None = None
    """The task id whose death stopped the partition (``on_dead="hold"``)."""
    worker: str | None = None
    """Who holds an ordered partition."""
    head: str | None = None
    """The task that the others wait for: a dead one that holds it, the first that runs of an ordered one, or the first
    in line."""
    since: int | None = None
    """When that task was first due, or when it died."""
    turn: str | None = None
    """In a list by turn its place there, which is the ``after`` of the next page."""


@dataclass(frozen=True, slots=True, kw_only=True)
class LimitInfo:
    """A limit's key: tasks in workers' hands, and tasks that claims have parked because it was full.

    ``booked_until``  when all tokens are back that starts have taken by their rates (policy/pace.py); None: they are
    """

    key: str
    running: int
    parked: int
    booked_until: int | None = None
    windows: tuple[Window, ...] = ()
    """The recent starts of its rates that are sliding windows, sorted."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Finding:
    """Something an operator should know, as ``taskmq doctor`` shows it.

    ``check``  the name of the check that found it, ``durability``
    ``level``  ``error``: tasks are lost or do not run; ``warning``: they may be, or it is not what was meant
    ``text``   what is wrong, ``fix`` what to do about it
    ``queue``  the queue to look at, where the check names one
    """

    check: str
    level: Literal["error", "warning"]
    text: str
    fix: str
    queue: str | None = None


@runtime_checkable
class Transactional(Protocol):
    """A store in a database in which users have transactions of their own."""

    def publish_within(self, params: Publish, connection: Any) -> list[Receipt]:
        """Store the messages in the open transaction of this connection: they exist if and only if it commits.

        Neither commits nor rolls back; waiting workers are woken after the commit. Raises InvalidArgument for a
        connection that is none of this store's database or has no transaction; else what ``publish`` raises, with the
        transaction as it was.
        """
        ...


@runtime_checkable
class QuickCheckup(Protocol):
    """A store whose ``checkup`` may read everything that it holds."""

    def quick_checkup(self) -> list[Finding]:
        """The part of it that does not grow with the store."""
        ...


@runtime_checkable
class AsyncWatch(Protocol):
    """A store that knows better than to sleep while a coroutine waits for a task."""

    async def awatch(self, task_id: str, timeout: float) -> None:  # noqa: ASYNC109  # the twin of watch
        """Return when it is time to look at the task again, at the latest after ``timeout`` seconds."""
        ...


class Start(msgspec.Struct, frozen=True, kw_only=True):
    """Store a workflow, or a piece of it: all or none.

    ``messages``  steps; if the first one is a root whose key is taken, nothing is stored
    ``stages``    those that none of the pieces before had; the root's comes first
    ``more``      further pieces, to be stored in the same transaction of a user's
    """

    workflow: str
    messages: Sequence[Message]
    stages: Sequence[Stage]
    more: Sequence[Start] = ()


@runtime_checkable
class Workflows(Protocol):
    """A store that lets a step run when those that it waits for have ended, in the transaction that ends the last one.

    What ends is counted by ``policy/steps.py``. Stores of other distributions need not have it.
    """

    def start_steps(self, params: Start, connection: Any = None) -> list[Receipt]:
        """Store steps and their stages; ``connection`` as in ``publish_within``, for stores that have that."""
        ...

    def stages(self, workflow: str) -> list[Stage]:
        """The stages of a workflow as they stand, the root's first; none of one that is not there."""
        ...

    def open_steps(self, workflow: str) -> bool:
        """Let go what may run and is held back all the same, because somebody died; True: there may be more."""
        ...

    def stale_workflows(self, limit: int) -> list[str]:
        """Workflows that somebody should look at; he who asks is the one who does, and others find them later again."""
        ...

    def forget_workflow(self, workflow: str) -> None:
        """Delete the stages of a workflow."""
        ...


@runtime_checkable
class Unblocking(Protocol):
    """A store with ``Workflows`` that can continue a workflow although its counts say that it must wait.

    Without these methods, steps behind a blocked step never run, and deadlocks are reported but not resolved. The
    writes may be repeated, and do nothing if the workflow does not exist.
    """

    def has_workflows(self) -> bool:
        """Return whether any workflow is stored, finished or not, without changing anything."""
        ...

    def stages_between(self, workflow: str, first: int, last: int) -> list[Stage]:
        """Return the root's stage and those that lie wholly in this range of steps, in order, as of one moment."""
        ...

    def unblock_stages(self, workflow: str, firsts: Sequence[int]) -> None:
        """Open the stages that begin with these steps, and count their steps as live (``Ledger.unblock``)."""
        ...

    def wake_root(self, workflow: str) -> None:
        """Make the task that waits for the workflow due, without changing any count."""
        ...

    def check_workflow_in(self, workflow: str, delay: int) -> None:
        """Make ``stale_workflows`` return the workflow after ``delay`` microseconds at the latest."""
        ...


Order = Literal["code", "turn"]


class Inspect(Protocol):
    """A store as operators use it. Every verb may raise TransportError."""

    def get(self, task_ids: Sequence[str]) -> list[TaskInfo | None]:
        """The tasks of these ids, None for those that are not there."""
        ...

    def find(self, params: Find) -> Found:
        """One page of tasks."""
        ...

    def cancel(self, task_ids: Sequence[str]) -> list[TaskState | None]:
        """Cancel what waits, ask what runs to stop; returns the state each is in now (None: not there)."""
        ...

    def replay(self, task_ids: Sequence[str], queue: str | None = None) -> list[bool]:
        """Queue dead letters again with a new budget, into ``queue`` or their own; False for what is not dead."""
        ...

    def purge(self, task_ids: Sequence[str]) -> int:
        """Delete ended tasks' records now, and the keys that live as long as they; returns how many there were."""
        ...

    def stats(self, queues: Sequence[str] = ()) -> list[QueueStats]:
        """The named queues, or all, ordered by name."""
        ...

    def line(self, params: Line) -> Found:
        """One page of one queue's tasks in one state, in their own order, read from an index of them."""
        ...

    def partitions(
        self,
        queue: str,
        codes: Sequence[str] = (),
        *,
        stopped: bool = False,
        after: str | None = None,
        limit: int | None = None,
        by: Order = "code",
    ) -> list[PartitionInfo]:
        """The live partitions of a queue, or those of these codes, ordered by code.

        ``stopped``  only those that are paused, held by a dead task or blocked until some time
        ``limit``    a page of so many, up to 200; ``waiting`` is then counted up to 10,000 only
        ``after``    the last one of the page before: its ``code``, or its ``turn``
        ``by``       ``turn``: only those that can be claimed from, in the order in which their turns come

        Raises InvalidArgument for options that do not go together.
        """
        ...

    def limits(self, keys: Sequence[str] = ()) -> list[LimitInfo]:
        """The limits by key that have tasks running or parked, or tokens taken, or those of these keys, by key."""
        ...

    def watch(self, task_id: str, timeout: float) -> bool:
        """Block until the task has ended or is gone (True), at most ``timeout`` seconds (False).

        Woken by an event where the store can, else it looks after 10 ms, then less and less often, up to 250 ms.
        """
        ...

    def now(self) -> int:
        """The store's clock."""
        ...

    def checkup(self) -> list[Finding]:
        """What is wrong with the store itself: its settings, its durability, its files. For ``taskmq doctor``."""
        ...

    def workers(self) -> list[WorkerInfo]:
        """The live workers, ordered by id."""
        ...

    def keep_sample(self, slot: int, data: str) -> None:
        """Keep a text of up to 64 KiB in this slot, 0 to 9,999, instead of the one before. For samples of a dashboard.

        Raises InvalidArgument for more.
        """
        ...

    def samples(self, slots: Sequence[int]) -> list[str | None]:
        """What was kept in each of these slots, up to 1,000 of them."""
        ...

    def change_queue(self, queue: str, changes: Mapping[str, Any]) -> QueueConfig:
        """Change these fields of a queue's settings, and no others, in one step; the settings as they are now.

        Raises InvalidArgument for a value that is wrong.
        """
        ...

    def pause_queue(self, queue: str, paused: bool) -> None:
        """Stop or resume claims from a queue."""
        ...

    def delete_queue(self, queue: str) -> bool:
        """Forget a queue, its history and keys; False, and nothing done, while it has unfinished tasks."""
        ...

    def pause_partition(self, queue: str, code: str, paused: bool) -> None:
        """Stop or resume claims from a partition, whether it has tasks now or not."""
        ...

    def release_partition(self, queue: str, code: str) -> bool:
        """Try the dead head of a held partition again, in its place and with a new budget; False if none is held."""
        ...

    def skip_head(self, queue: str, code: str) -> bool:
        """Let an ordered partition go on without its head.

        A held one is freed and its head stays dead; a waiting head (blocked or not) becomes dead, ``reason="skipped"``.
        False, and nothing done, when there is no head or it runs.
        """
        ...

    def flush(self) -> None:
        """Delete everything of this namespace: queues, tasks, history, keys. For tests and operators."""
        ...


# ── the schema of a database ─────────────────────────────────────────────────────────────────────────────────────────


@dataclass(frozen=True, slots=True, kw_only=True)
class SchemaStatus:
    """Which schema a database has (None: none), which one this version needs, and the steps from one to the other."""

    found: int | None
    needed: int
    steps: Sequence[str]


class Schema(Protocol):
    """The schema of a database that is migrated by hand. Every verb may raise ConfigError or TransportError."""

    def status(self) -> SchemaStatus:
        """What is there and what is needed."""
        ...

    def up(self) -> list[str]:
        """Bring it up to date; what was done."""
        ...

    def down(self, to: int) -> None:
        """Undo the steps above this version, with all that is in their tables; 0 removes everything."""
        ...

    def sql(self, found: int | None = None) -> list[str]:
        """The statements of ``up`` from this version; None: from nothing."""
        ...


class Store(Transport, Inspect, Protocol):
    """A complete store: both protocols. What the registry opens and the conformance suite runs on."""
