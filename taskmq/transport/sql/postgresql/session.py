"""The PostgreSQL implementation of ``Session``.

*Locks.* Every operation that makes a decision first locks its queues' rows in id order, and holds them until it
commits. The holder of a queue's row has exclusive access to its tasks, partitions and counts, as SQLite's writer has to
its file, so both engines share the same operations. Queues may share concurrency limits. A claim discovers limit keys
while it reads heads and so cannot lock them in order. It takes a single lock for all limits of the namespace instead,
after its queues.

*Snapshots.* Under READ COMMITTED, each statement sees what was committed when it began. A statement that waits for a
lock therefore reads stale data from all other rows. The lock is a separate statement, and the next statement in the
same round trip reads the current data.

*Round trips.* Writes are deferred (``_later``) and pipelined with the next query or with COMMIT. BEGIN, the lock, the
queue rows and the first heads take one round trip. The claimed tasks come back with COMMIT, as a ``Promise``. A claim
or a settle thus takes two round trips, and the fast path takes one (operations/fast_path.py).

*Without the lock.* A plain enqueue is one statement. It checks that only its own rows will change (no partition, limit,
used key, ``max_queued`` or due timer), inserts the task and counts it in ``taskmq_count_deltas``. It holds a shared
advisory lock on the queue's name, which conflicts only with ``delete_queue``. One race remains: between the check and
the commit, the unpartitioned tasks may run out or the first partition may be created. The task is then in a ready list
that is not in the serving order, and the next claim detects this and adds it (operations/reserve.py). For enqueueing in
the caller's transaction, see operations/publish_in_transaction.py.
"""

from __future__ import annotations

import random
from collections.abc import Sequence
from typing import Any, ClassVar

import msgspec
import psycopg

from taskmq.policy.order import Key
from taskmq.queue import Limit
from taskmq.transport.limit_encoding import part
from taskmq.transport.sql.fast_session import FastSession, PlainPublish, Promise, Unlocked
from taskmq.transport.sql.networked.session import SLOTS, Statements
from taskmq.transport.sql.postgresql import statements
from taskmq.transport.sql.postgresql.checkpoints import PgCheckpoints
from taskmq.transport.sql.postgresql.dialect import DIALECT, NEXT_DUE, integers
from taskmq.transport.sql.postgresql.fast_statements import PlainStatements
from taskmq.transport.sql.postgresql.pipeline import NotSent, Parameters, PipelineConnection, Sent
from taskmq.transport.sql.postgresql.read_ahead import ReadAhead
from taskmq.transport.sql.rows import (
    ClaimedTask,
    CountRow,
    Ending,
    Entry,
    KeyRow,
    NewTask,
    ParkedRow,
    PartitionRow,
    QueueRow,
    RateRow,
    Renewal,
    Success,
    TaskRow,
    TaskUpdate,
    partition_values,
)
from taskmq.transport.sql.session import Expected
from taskmq.transport.sql.statements.dialect import Dialect


def _json(rows: Sequence[msgspec.Struct]) -> str:
    return msgspec.json.encode(rows).decode()


def key_columns(rows: Sequence[KeyRow]) -> Parameters:
    """Convert rows to the column arrays that WRITE_KEYS takes."""
    queues, keys, tasks, digests, ends = zip(*sorted(rows), strict=True)
    return (integers(queues), list(keys), list(tasks), list(digests), integers(ends))


class PgSession(PlainStatements, PgCheckpoints):
    """One transaction. ``begin`` has the statements that open it, and ``held`` overrides its time in tests."""

    dialect: ClassVar[Dialect] = DIALECT
    delete_keys: ClassVar[str] = statements.DELETE_KEYS
    clock_text: ClassVar[str] = statements.NOW
    next_due_text: ClassVar[str] = NEXT_DUE
    statements: ClassVar[Statements] = statements

    def __init__(
        self,
        connection: psycopg.Connection[tuple[Any, ...]],
        namespace: str,
        begin: Sequence[str],
        held: int | None = None,
    ) -> None:
        super().__init__(namespace, [Sent(statement, ()) for statement in begin], held)
        self._connection = connection
        self._ahead = ReadAhead()
        self._expected = Expected()
        self._keys: Sent | None = None
        self.unlocked: Unlocked | None = self
        self.plain: PlainPublish | None = self
        self.fast: FastSession | None = self

    # ── round trips ──

    def _later(self, statement: str, parameters: Parameters = ()) -> Sent:
        """Defer a statement until the next query. Its result is available after that."""
        sent = Sent(statement, parameters)
        self._pending.append(sent)
        return sent

    def _exchange(self, pending: Sequence[Sent]) -> None:
        assert isinstance(self._connection, PipelineConnection)
        self._connection.exchanger.run(pending)

    def commit(self) -> None:
        """Send the deferred statements and commit.

        On an error, ``committing`` stays set only if the outcome is unknown. It is cleared if nothing was sent or an
        earlier statement was rejected.
        """
        before = self._pending[:]
        self._later("COMMIT")
        self.committing = True
        try:
            self.send()
        except psycopg.Error as error:
            self.committing = not (isinstance(error, NotSent) or any(sent.failed for sent in before))
            raise
        self.committing = False

    def _execute(self, statement: str, /, **parameters: Any) -> None:
        self._ahead.clear()
        self._later(DIALECT.text(statement), DIALECT.values(parameters))

    def _count(self, statement: str, /, **parameters: Any) -> int:
        sent = self._later(DIALECT.text(statement), DIALECT.values(parameters))
        self.send()
        return sent.count

    # ── queues ──

    def expect(self, expected: Expected) -> None:
        self._expected = expected

    def lock_queues(
        self, names: Sequence[str], look: int = 0, seqs: Sequence[int] = (), *, new: bool = True
    ) -> list[QueueRow]:
        wanted = sorted(set(names))
        if not wanted:
            return []
        parameters = {"namespace": self.namespace, "names": wanted, "look": look}
        locked, rows = self._lock(parameters, look, seqs)
        if locked < (len(wanted) if new else len(rows)):
            if new:
                self._later(statements.NEW_QUEUES, parameters)
            locked, rows = self._lock(parameters, look, seqs)
        return rows

    def _lock(self, parameters: dict[str, Any], look: int, seqs: Sequence[int]) -> tuple[int, list[QueueRow]]:
        """Return the number of locked rows, and the rows. A queue created concurrently is returned but not locked."""
        locked, found = self._later(statements.LOCK, parameters), self._later(statements.QUEUES, parameters)
        if look:
            lines, partitions = (
                self._later(statements.FIRST_READY_LISTS, parameters),
                self._later(statements.FIRST_PARTITIONS, parameters),
            )
        tasks = self._later(statements.BY_SEQ_LOCKED, (integers(seqs), self.namespace)) if seqs else None
        self.send()
        self._prefetched = None if tasks is None else (list(seqs), tasks)
        rows = [QueueRow(*row) for row in found.rows]
        self._read_clock(rows)
        if look:
            self._ahead.take(rows, lines.rows, partitions.rows, look)
        return locked.count, rows

    def add_handler(self, queue_id: int, name: str, version: str, keyed: bool) -> int:
        return int(self._rows(statements.ADD_HANDLER, (queue_id, name, version, int(keyed)))[0][0])

    def add_counts(self, rows: Sequence[CountRow]) -> None:
        if rows:
            self._later(statements.ADD_COUNTS, [integers(column) for column in zip(*rows, strict=True)])

    # ── without the lock ──

    def read_queues_unlocked(self, names: Sequence[str], ids: Sequence[str]) -> tuple[list[QueueRow], set[str]]:
        parameters = {"namespace": self.namespace, "names": sorted(set(names))}
        found, known = self._later(statements.QUEUES, parameters), self._later(statements.KNOWN_IDS, {"ids": list(ids)})
        if keyed := [message for message in self._expected.messages if message.key is not None]:
            pairs = {"queues": [message.queue for message in keyed], "values": [message.key for message in keyed]}
            self._keys = self._later(statements.KEYS_BY_QUEUE_NAME, parameters | pairs)
        self.send()
        rows = [QueueRow(*row) for row in found.rows]
        self._read_clock(rows)
        return rows, {row[0] for row in known.rows}

    def append_tasks(self, rows: Sequence[NewTask]) -> None:
        if rows:
            self._later(statements.APPEND_TASKS, (_json(rows),))

    def add_deltas(self, rows: Sequence[CountRow]) -> None:
        if rows:
            self._later(
                statements.ADD_DELTAS,
                [random.choice(self.slots), *(integers(column) for column in zip(*rows, strict=True))],
            )

    def fold_deltas(self, limit: int) -> None:
        """Merge the deltas of callers' transactions into the regular slots."""
        self._later(statements.FOLD_DELTAS, (limit, random.randrange(SLOTS)))

    def guard_names(self, names: Sequence[str]) -> None:
        self._later(statements.GUARD, ([f"{self.namespace}:{name}" for name in sorted(set(names))],))

    # ── partitions ──

    def partitions_by_code(self, queue_id: int, codes: Sequence[str]) -> list[PartitionRow]:
        return self._partitions(statements.PARTITIONS_BY_CODE, (list(codes), queue_id)) if codes else []

    def partitions_by_id(self, flow_ids: Sequence[int]) -> list[PartitionRow]:
        return self._partitions(statements.PARTITIONS_BY_ID, (integers(flow_ids),)) if flow_ids else []

    def partitions_in_turn(
        self, queue_id: int, offset: int, limit: int, handler: int | None = None
    ) -> list[PartitionRow]:
        if handler is not None:
            return self._partitions(statements.PARTITIONS_OF_HANDLER, (handler, limit, offset))
        known = self._ahead.partitions_in_turn(queue_id, offset, limit)
        return self._partitions(statements.PARTITIONS_IN_TURN, (queue_id, limit, offset)) if known is None else known

    def write_partitions(self, queue_id: int, aging: bool, partitions: Sequence[PartitionRow]) -> None:
        if not partitions:
            return
        self._ahead.forget_partitions()
        gone = [partition.flow_id for partition in partitions if partition.gone and not partition.new]
        old = [
            partition_values(partition, queue_id, aging)
            for partition in partitions
            if not partition.new and not partition.gone
        ]
        new = [
            partition_values(partition, queue_id, aging)
            for partition in partitions
            if partition.new and not partition.gone
        ]
        if gone:  # delete first, because a partition may have been recreated with the same code
            self._later(statements.DELETE_PARTITIONS, (integers(gone),))
        if old:
            self._later(statements.UPDATE_PARTITIONS, (_json(old),))
        if new:
            self._later(statements.INSERT_PARTITIONS, (_json(new),))

    # ── ready lists ──

    def line(self, lane: int, offset: int, limit: int) -> list[Key]:
        known = self._ahead.line(lane, offset, limit)
        if known is None:
            known = [(row[0], row[1], row[2], row[3]) for row in self._rows(statements.LINE, (lane, limit, offset))]
        return known

    def heads(self, lanes: Sequence[int], offset: int, limit: int) -> dict[int, list[Key]]:
        heads: dict[int, list[Key]] = {}
        unknown = []
        for lane in lanes:
            known = self._ahead.line(lane, offset, limit)
            if known is None:
                unknown.append(lane)
            else:
                heads[lane] = known
        for row in self._rows(statements.HEADS, (integers(unknown), limit, offset)) if unknown else ():
            heads.setdefault(row[0], []).append((row[1], row[2], row[3], row[4]))
        return heads

    # ── tasks ──

    def next_seqs(self, count: int) -> Sequence[int]:
        return sorted(row[0] for row in self._rows(statements.NEXT_SEQS, (count,))) if count else ()

    def insert_tasks(self, rows: Sequence[NewTask]) -> None:
        if rows:
            self._ahead.clear()
            self._later(statements.INSERT_TASKS, (_json(rows),))

    def make_ready(self, rows: Sequence[Entry]) -> None:
        if rows:
            self._ahead.clear()
            self._later(statements.MAKE_READY, [integers(column) for column in zip(*rows, strict=True)])

    def claim(
        self, picks: Sequence[tuple[int, int | None]], worker: str, until: int, batch: int
    ) -> Promise[list[ClaimedTask]]:
        self._ahead.clear()
        seqs = integers(seq for seq, _ in picks)
        runs = "{" + ",".join("f" if run is None else "t" for _, run in picks) + "}"
        claimed = self._later(statements.CLAIM, (seqs, runs, until, worker, batch))
        return lambda: [ClaimedTask(*row) for row in claimed.rows]

    def tasks_by_seq(self, seqs: Sequence[int], *, lock: bool = False) -> list[TaskRow]:
        prefetched, self._prefetched = self._prefetched, None
        if lock and prefetched is not None and prefetched[0] == seqs:
            return [TaskRow(*row) for row in prefetched[1].rows]
        statement = statements.BY_SEQ_LOCKED if lock else statements.BY_SEQ
        return self._tasks(statement, (integers(seqs), self.namespace)) if seqs else []

    def running_in_runs(self, lanes: Sequence[int]) -> list[TaskRow]:
        return self._tasks(statements.RUN_MATES, (integers(lanes),)) if lanes else []

    def ended_leases(self, queue_id: int, now: int, limit: int) -> list[TaskRow]:
        return self._tasks(statements.ENDED_LEASES, {"queue": queue_id, "now": now, "last": limit - 1})

    def first_running(self, queue_id: int, batches: Sequence[int]) -> list[int]:
        return (
            [row[0] for row in self._rows(statements.FIRST_RUNNING, (queue_id, integers(batches)))] if batches else []
        )

    def attempt_logs(self, seqs: Sequence[int]) -> dict[int, str | None]:
        return {row[0]: row[1] for row in self._rows(statements.ATTEMPT_LOGS, (integers(seqs),))} if seqs else {}

    def update_tasks(self, rows: Sequence[TaskUpdate]) -> None:
        if rows:
            self._ahead.clear()
            self._later(statements.UPDATE_TASKS, (_json(rows),))

    def renew(self, rows: Sequence[Renewal], now: int) -> None:
        if rows:
            self._later(statements.RENEW, (_json(rows), now))

    def succeed(self, rows: Sequence[Success], now: int, keep: int) -> None:
        if rows:  # none is in a ready list, so the read-ahead cache stays valid
            self._later(statements.SUCCEED, (_json(rows), now, now, keep))

    def finish(self, rows: Sequence[Ending], now: int) -> None:
        if rows:
            self._ahead.clear()
            self._later(statements.FINISH, (_json(rows), now))

    # ── concurrency limits ──

    def limits_of(self, seqs: Sequence[int]) -> dict[int, Limit]:
        rows = self._rows(statements.LIMITS_OF, (integers(seqs),)) if seqs else ()
        return {seq: part(key, n) for seq, key, n in rows}

    def limits_of_ready(self, lane: int, first: int) -> list[tuple[int, Limit]]:
        rows = self._rows(statements.LIMITS_OF_READY, (lane, first))
        return [(handler_id, part(key, n)) for handler_id, key, n in rows]

    def load_limits(self, keys: Sequence[str]) -> tuple[dict[str, int], list[ParkedRow]]:
        if not self._limits_locked:
            self._limits_locked = True
            self._later(statements.LOCK_LIMITS, (self.namespace,))
        parameters = (list(keys), self.namespace)
        running, lines = (
            self._later(statements.LIMITS_RUNNING, parameters),
            self._later(statements.LIMITS_PARKED, parameters),
        )
        self.send()
        return {row[0]: row[1] for row in running.rows}, [ParkedRow(*row) for row in lines.rows]

    def load_rates(self, keys: Sequence[str]) -> list[RateRow]:
        return [RateRow(*row) for row in self._rows(statements.LIMITS_RATES, (list(keys), self.namespace))]

    def write_turns(self, rows: Sequence[tuple[int, int]]) -> None:
        if rows:
            self._later(statements.WRITE_TURNS, [integers(column) for column in zip(*rows, strict=True)])

    def move(self, seqs: Sequence[int], state: int) -> None:
        if seqs:
            self._ahead.clear()
            self._later(statements.MOVE, (state, integers(seqs)))

    # ── idempotency keys ──

    def find_keys(self, pairs: Sequence[tuple[int, str]]) -> list[KeyRow]:
        if not pairs:
            return []
        cached = {row[:2]: row for row in self._keys.rows} if self._keys else {}
        self._keys = None
        if all(pair in cached for pair in pairs):
            return [KeyRow(*cached[pair]) for pair in pairs if cached[pair][2] is not None]
        rows = self._rows(statements.FIND_KEYS, (integers(pair[0] for pair in pairs), [pair[1] for pair in pairs]))
        return [KeyRow(*row) for row in rows]

    def write_keys(self, rows: Sequence[KeyRow]) -> None:
        if rows:
            self._later(statements.WRITE_KEYS, key_columns(rows))
