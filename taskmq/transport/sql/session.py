"""What a SQL engine must bring: its statements by name, inside one transaction.

The verbs (publish.py, reserve.py, settle.py, leases.py) are written once against ``Session``. A statement takes and
gives plain values and the rows of rows.py; how it is worded – RETURNING or not, arrays or JSON, one exchange or
two – is the engine's business. Every read that a decision rests on happens under the lock that ``lock_queues`` takes.

Locks are taken in one order, so that there is no deadlock by design: ``lock_quotas`` → ``guard_names`` → queues in id
order → ``load_limits`` → everything else. Tasks, flows and counts of a queue are changed under its lock only; what is
changed without it (publishes of an engine that is ``shared``, retention) goes into rows that nobody waits for.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Protocol, TypeVar

from taskmq.message import Message
from taskmq.policy.order import Key
from taskmq.policy.steps import Stage
from taskmq.queue import Limit
from taskmq.transport.scheduling import ScheduleRow
from taskmq.transport.settings import StoredConfig
from taskmq.transport.sql.fast_session import FastSession, PlainPublish, Promise, Unlocked
from taskmq.transport.sql.rows import (
    ClaimedTask,
    CountRow,
    DeadLetter,
    DueTask,
    Ending,
    Entrance,
    Entry,
    FlowRow,
    KeyRow,
    NewTask,
    ParkedRow,
    Position,
    QueueRow,
    QuotaRow,
    RateRow,
    Record,
    Renewal,
    Row,
    Success,
    TaskRow,
    TaskUpdate,
    WaitingTask,
)

T = TypeVar("T")


class Session(Protocol):
    """One transaction: the engine's statements by name. Lists may be empty; then nothing is sent."""

    namespace: str
    batch: int
    """Most tasks that one verb promotes, reaps or expires in a queue."""
    shared: bool
    """Whether other transactions write at the same time; where they cannot, the transaction is the lock."""
    unlocked: Unlocked | None
    """What can be done in queues that are not locked, where others write at the same time."""
    plain: PlainPublish | None
    """How to publish plain tasks without locking their queues, where that gains anything."""
    fast: FastSession | None
    """How to claim and settle in one exchange, where there are exchanges."""
    guest: Guest | None
    """How to publish, where the transaction is a user's and others write at the same time."""

    # ── the store's clock ──

    def now(self) -> int:
        """The store's time, which all decisions are made by: that of the last lock of queues, else of the first look.

        No worker's clock, and no estimate of the store's, says when a task is due or a lease ends.
        """
        ...

    def ask_now(self) -> None:
        """The time is wanted: it comes with the next exchange, so ``now`` costs none of its own."""
        ...

    # ── queues ──

    def lock_queues(
        self, names: Sequence[str], look: int = 0, seqs: Sequence[int] = (), *, new: bool = True
    ) -> list[QueueRow]:
        """Lock these queues, in id order, creating those that are ``new``, or leaving them out.

        ``look``: so many heads of their lines are about to be read, and ``seqs`` are the tasks that are about to be
        asked for with a lock; an engine may bring them in the same exchange.
        """
        ...

    def entrance(self, message: Message) -> Entrance | None:
        """The way in for one plain task, if its queue is locked and publish.py's ``_is_plain`` holds of it.

        None, too, where its id is known or its handler is not, and where the engine has a better way (``plain``).
        """
        ...

    def lock_later(self, names: Sequence[str]) -> None:
        """Lock those of these queues that exist, before the next statement."""
        ...

    def write_queues(self, rows: Sequence[QueueRow]) -> None:
        """Store served, v, j, utag, ulive, flows, level, level_at, open_at and limited."""
        ...

    def add_handler(self, queue_id: int, name: str, version: str, keyed: bool) -> int:
        """Register a handler that this queue sees for the first time; returns its id."""
        ...

    def add_counts(self, rows: Sequence[CountRow]) -> None:
        """Add to the counts of queues that are locked."""
        ...

    # ── without the lock ──

    def add_deltas(self, rows: Sequence[CountRow]) -> None:
        """Add to the counts of queues that are not locked; meets nobody."""
        ...

    def fold_deltas(self, limit: int) -> None:
        """Housekeeping of what ``add_deltas`` leaves."""
        ...

    def guard_names(self, names: Sequence[str]) -> None:
        """Keep publishes out of these queues until the end: they are about to be deleted."""
        ...

    # ── flows ──

    def flows_by_code(self, queue_id: int, codes: Sequence[str]) -> list[FlowRow]:
        """The flows of these codes, as far as they exist."""
        ...

    def flows_by_id(self, flow_ids: Sequence[int]) -> list[FlowRow]:
        """The flows of these ids."""
        ...

    def flows_in_turn(self, queue_id: int, offset: int, limit: int, handler: int | None = None) -> list[FlowRow]:
        """Eligible flows in the order of their turns; only those whose head is of this handler, if it is given."""
        ...

    def flows_due(self, queue_id: int, now: int, limit: int) -> list[FlowRow]:
        """Blocked flows whose time is over, in order of (blocked_until, blocked_seq)."""
        ...

    def write_flows(self, queue_id: int, aging: bool, flows: Sequence[FlowRow]) -> None:
        """Insert, update or delete by each row's ``new`` and ``gone``."""
        ...

    # ── lines ──

    def line(self, lane: int, offset: int, limit: int) -> list[Key]:
        """Keys of a lane's waiting tasks, in order."""
        ...

    def heads(self, lanes: Sequence[int], offset: int, limit: int) -> dict[int, list[Key]]:
        """The same for many lanes in one exchange; lanes without waiting tasks may be missing."""
        ...

    # ── tasks ──

    def next_seqs(self, count: int) -> Sequence[int]:
        """So many new sequence numbers, ascending."""
        ...

    def spare_flow_id(self) -> int:
        """An id for a flow that no task gives birth to: beyond every seq."""
        ...

    def insert_tasks(self, rows: Sequence[NewTask]) -> None:
        """Store new tasks."""
        ...

    def known_ids(self, ids: Sequence[str]) -> set[str]:
        """Which of these tasks exist, ended or not."""
        ...

    def due_tasks(self, queue_id: int, now: int, limit: int) -> list[DueTask]:
        """What is due, in order of (due_at, seq)."""
        ...

    def next_due(self, names: Sequence[str], now: int) -> Promise[int | None]:
        """When the next task, blocked flow or lease of these queues falls due, or a rate lets the next task start."""
        ...

    def make_ready(self, rows: Sequence[Entry]) -> None:
        """Due tasks enter their lines, or are parked."""
        ...

    def claim(
        self, picks: Sequence[tuple[int, int | None]], worker: str, until: int, batch: int
    ) -> Promise[list[ClaimedTask]]:
        """Mark (seq, run_lane) as running in this order; gives them in any order."""
        ...

    def tasks_by_seq(self, seqs: Sequence[int], *, lock: bool = False) -> list[TaskRow]:
        """Tasks of this namespace by seq, in any state.

        ``lock``: nobody takes them away before the end (fast_path.py); where there is no fast path, their queue's lock
        sees to that already.
        """
        ...

    def run_mates(self, lanes: Sequence[int]) -> list[TaskRow]:
        """Running tasks of these lanes that were claimed in runs longer than one, in order of their keys."""
        ...

    def ended_leases(self, queue_id: int, now: int, limit: int) -> list[TaskRow]:
        """Running tasks whose lease is over, in order of (lease end, seq); those that end together stay together.

        They are locked; what somebody else has locked is left out, for it ends just now (fast_path.py).
        """
        ...

    def first_in_hands(self, queue_id: int, batches: Sequence[int]) -> list[int]:
        """Seqs of the first running task of each of these batches, and of each run claimed in one of them."""
        ...

    def expired(self, queue_id: int, now: int, limit: int) -> list[TaskRow]:
        """Waiting tasks that were not started in time, earliest first."""
        ...

    def attempt_logs(self, seqs: Sequence[int]) -> dict[int, str | None]:
        """The histories of failed attempts, JSON."""
        ...

    def update_tasks(self, rows: Sequence[TaskUpdate]) -> None:
        """Out of a worker's hands, but not ended."""
        ...

    def renew(self, rows: Sequence[Renewal], now: int) -> None:
        """New lease ends; marks what is known to be started."""
        ...

    def succeed(self, rows: Sequence[Success], now: int, keep: int) -> None:
        """Move tasks that succeeded to the history. ``keep``: the default retention."""
        ...

    def finish(self, rows: Sequence[Ending], now: int) -> None:
        """Move other tasks to the history."""
        ...

    # ── idempotency keys ──

    def find_keys(self, pairs: Sequence[tuple[int, str]]) -> list[KeyRow]:
        """Who has these (queue_id, key), as far as they are taken."""
        ...

    def write_keys(self, rows: Sequence[KeyRow]) -> None:
        """Take keys that nobody has; who loses one to a user's transaction just now is run again."""
        ...

    def free_keys(self, rows: Sequence[tuple[int, str, str]]) -> None:
        """Free (queue_id, key) where this task id has it."""
        ...

    # ── concurrency limits ──

    def limits_of(self, seqs: Sequence[int]) -> dict[int, Limit]:
        """The limits of these tasks, as far as they have one."""
        ...

    def limits_in_line(self, lane: int, first: int) -> list[tuple[int, Limit]]:
        """Handler and limit of the first so many tasks of a line, of those that have one, in order."""
        ...

    def load_limits(self, keys: Sequence[str]) -> tuple[dict[str, int], list[ParkedRow]]:
        """How many tasks of these keys run, and the keys' lines of parked tasks; locked."""
        ...

    def write_limits(self, running: Mapping[str, int], lines: Sequence[ParkedRow]) -> None:
        """Replace what is stored of these keys; a key with nothing running and no line is forgotten."""
        ...

    def owing(self, queue_id: int) -> list[tuple[int, str, int]]:
        """Handler, key and n of the lines that are owed a return to this queue, by the handler's name."""
        ...

    def load_rates(self, keys: Sequence[str]) -> list[RateRow]:
        """What is kept of these keys because of their rates; ``load_limits`` has locked them."""
        ...

    def write_rates(self, keys: Sequence[str], rows: Sequence[RateRow]) -> None:
        """Replace it."""
        ...

    def opening(self, queue_id: int, now: int, limit: int) -> list[tuple[int, Limit]]:
        """Handler and limit of this queue's lines for which a token has come, the earliest first."""
        ...

    def next_token(self, names: Sequence[str]) -> int | None:
        """When the next token comes for a parked task of these queues."""
        ...

    def forget_rates(self, keys: Sequence[str], now: int) -> None:
        """Forget what these keys have booked, if all their tokens are back."""
        ...

    def flush_rates(self) -> None:
        """Delete all of the namespace."""
        ...

    def next_parked(self, handler_id: int, limit: Limit) -> TaskRow:
        """The parked task whose turn it is in this line: its partition's first, which has got the tag of the turn."""
        ...

    def last_turn(self, lane: int, handler_id: int, limit: Limit) -> int | None:
        """The greatest tag of a partition's parked tasks in this line."""
        ...

    def first_parked(self, lane: int) -> Key | None:
        """The key of the first parked task of an ordered partition."""
        ...

    def move(self, seqs: Sequence[int], state: int) -> None:
        """Park tasks that stand in line (PARKED), or put them back (READY)."""
        ...

    def write_turns(self, rows: Sequence[tuple[int, int]]) -> None:
        """(seq, tag) of parked tasks."""
        ...

    # ── quotas of a server's applications ──

    def lock_quotas(self, names: Sequence[str]) -> list[QuotaRow]:
        """Those of these quotas that the namespace's application has, locked; before anything else is."""
        ...

    def count_tasks(self, application: str, kinds: Sequence[int]) -> int:
        """How many tasks of these kinds an application has, in all its namespaces."""
        ...

    def book_quota(self, row: QuotaRow, booked: int) -> None:
        """Until when a rate is booked now."""
        ...

    # ── workflows: stages.py ──

    def stage_of(self, workflow: str, number: int) -> Stage | None:
        """The stage of a step; not locked, so that only what never changes of it counts."""
        ...

    def lock_stages(self, workflow: str, firsts: Iterable[int]) -> list[Stage]:
        """Those that begin with these steps, locked in order."""
        ...

    def add_stages(self, workflow: str, stages: Iterable[Stage], look_at: int) -> None:
        """Store new ones."""
        ...

    def write_stages(self, workflow: str, stages: Iterable[Stage]) -> None:
        """Store what changes of them."""
        ...

    def look_sooner(self, workflow: str, when: int) -> None:
        """Move the next check of a workflow forward to this time, unless it is earlier already."""
        ...

    def look_at_workflow(self, workflow: str, when: int) -> None:
        """Somebody should look at it then."""
        ...

    def forget_workflow(self, workflow: str | None) -> None:
        """Delete the stages of one; None: of all."""
        ...

    def left_to_open(self, workflow: str) -> tuple[int, int] | None:
        """First and last of steps whose turn has come, and which have not been opened yet."""
        ...

    def leave_to_open(self, workflow: str, first: int, last: int) -> None:
        """Note such steps."""
        ...

    def take_to_open(self, workflow: str, first: int) -> None:
        """They are about to be opened."""
        ...

    def waiting_steps(self, first: str, last: str, limit: int) -> list[WaitingTask]:
        """Steps of these ids that wait, in order."""
        ...

    def waiting_root(self, task_id: str) -> WaitingTask | None:
        """A task that waits for its workflow to end."""
        ...

    def open_tasks(self, seqs: Sequence[int], now: int) -> None:
        """Tasks that waited are due, each after its own delay."""
        ...

    def open_in_line(self, seq: int, now: int) -> None:
        """The same of one that stands in line, in an ordered partition that waits with it."""
        ...

    def write_body(self, seq: int, body: str) -> None:
        """What a task carries from now on."""
        ...

    def relabel(self, seq: int, lane: int, handler_id: int, version: str | None, body: str) -> None:
        """A task is of another version of its handler from now on, in the lane of that, and has this body."""
        ...

    # ── operators ──

    def queue_configs(self, names: Sequence[str]) -> dict[str, StoredConfig]:
        """The settings of those of these queues that were configured."""
        ...

    def configure(self, queue_id: int, stored: StoredConfig) -> None:
        """Store settings. A new rate starts with a full bucket."""
        ...

    def flow_ids(self, queue_id: int) -> list[int]:
        """All partitions of a queue."""
        ...

    def seqs_of(self, queue_id: int, lanes: Sequence[int]) -> list[int]:
        """All unfinished tasks of a queue that has these lanes."""
        ...

    def rekey(self, seqs: Sequence[int], aging_us: int) -> None:
        """Give these tasks the keys of this order, and parked ones the tag 0."""
        ...

    def close(self, queue_id: int) -> None:
        """Let the queue take nothing more; ``configure`` opens it again."""
        ...

    def pause(self, queue: str, paused: bool) -> None:
        """Stop or resume claims from a queue, new or not."""
        ...

    def tasks_by_id(self, task_ids: Sequence[str]) -> list[Row]:
        """Tasks, ended or not, as this transaction sees them; rows as ``inspect.task_info`` takes them."""
        ...

    def unfinished(self, task_ids: Sequence[str]) -> dict[str, tuple[int, str]]:
        """Seq and queue name of tasks that have not ended."""
        ...

    def request_cancel(self, seq: int) -> None:
        """Ask a running task to stop."""
        ...

    def dead_queues(self, task_ids: Sequence[str]) -> set[str]:
        """The queues of those of these tasks that are dead letters; not locked."""
        ...

    def dead_letter(self, task_id: str) -> DeadLetter | None:
        """A task that failed for good; locked."""
        ...

    def revive(self, task_id: str, seq: int, queue: QueueRow, place: Position, available_at: int) -> None:
        """Out of the history and into its place, with a new budget."""
        ...

    def held_queues(self, task_ids: Sequence[str]) -> dict[str, tuple[str, str]]:
        """Those of these dead tasks that stop their partitions: id → queue and partition."""
        ...

    def delete_queue(self, queue: str) -> bool:
        """Delete the queue and all that is kept for it; False while it has unfinished tasks."""
        ...

    def flush(self) -> None:
        """Delete everything of the namespace."""
        ...

    # ── schedules ──

    def lock_schedules(self, names: Sequence[str]) -> dict[str, int]:
        """The revisions of those of these schedules that exist; before any queue is locked."""
        ...

    def add_schedule(self, row: ScheduleRow) -> None:
        """A new one, unless there is one of its name by now."""
        ...

    def write_schedule(self, row: ScheduleRow) -> None:
        """Write a locked one; ``versions`` only where it has them."""
        ...

    def delete_schedule(self, name: str) -> None:
        """Delete a locked one."""
        ...

    def flush_schedules(self) -> None:
        """Delete all of the namespace."""
        ...

    # ── retention, named leases, workers ──

    def take_old_records(self, now: int, limit: int) -> list[Record]:
        """Delete ended tasks whose retention is over; returns those that this transaction deleted."""
        ...

    def take_records(self, task_ids: Sequence[str]) -> list[Record]:
        """Delete these ended tasks; returns those that this transaction deleted."""
        ...

    def delete_old_keys(self, now: int, limit: int) -> int:
        """Delete keys whose own time is over; how many."""
        ...

    def delete_old_workers(self, now: int) -> None:
        """Delete workers that were not heard of in time."""
        ...

    def take_lock(self, name: str, owner: str, now: int, ttl: int) -> bool:
        """Take or renew a named lease; False while another owner holds it."""
        ...

    def drop_lock(self, name: str, owner: str) -> None:
        """Give a named lease back."""
        ...

    def write_worker(self, worker_id: str, info: str, until: int) -> None:
        """A worker's row, JSON."""
        ...

    def forget_worker(self, worker_id: str) -> None:
        """Remove a worker's row."""
        ...

    def keep_sample(self, slot: int, data: str) -> None:
        """Keep a text in a slot."""
        ...

    def flush_samples(self) -> None:
        """Delete all that the namespace keeps so."""
        ...


class Own(Protocol):
    """Transactions of our own beside a user's."""

    def look(self, work: Callable[[Session], T]) -> T:
        """Run ``work``, which only reads, on what is committed now."""
        ...

    def write(self, work: Callable[[Session], T]) -> T:
        """Run ``work`` in a transaction of its own."""
        ...


class Guest(Unlocked, Protocol):
    """The part of a publish that is done in a user's transaction: see publish_in_transaction.py."""

    own: Own

    def lock_later(self, names: Sequence[str]) -> None:
        """Lock these queues, before the next statement."""
        ...

    def count_waiting(self, handler_ids: Sequence[int]) -> int:
        """How many tasks of these handlers wait or are due later, those of this transaction included."""
        ...

    def add_keys(self, rows: Sequence[KeyRow]) -> int:
        """Take those of these keys that nobody has; how many. Waits for whoever is about to take one."""
        ...

    def find_keys(self, pairs: Sequence[tuple[int, str]]) -> list[KeyRow]:
        """Who has these keys, as this transaction sees it."""
        ...

    def free_keys(self, rows: Sequence[tuple[int, str, str]]) -> None:
        """Free (queue_id, key) where this task id has it."""
        ...
