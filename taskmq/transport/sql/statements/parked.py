"""Portable statements for parked tasks and rate state. The rules are in policy/limits.py."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from taskmq.policy.order import Key
from taskmq.queue import Limit
from taskmq.transport.limit_encoding import join, with_terms
from taskmq.transport.sql.constants import PARKED
from taskmq.transport.sql.rows import ParkedFront, ParkedLane, ParkedList, ParkedRow, ParkedTurn, RateRow, TaskRow
from taskmq.transport.sql.statements.fragments import JOIN_HANDLERS, TASK_ROW

DELETE_LIMITS = tuple(
    f"DELETE FROM taskmq_{table} WHERE namespace=:namespace AND limit_key=:key" for table in ("limits", "parked")
)
"""Delete one key at a time. With a list and statistics that show few keys, PostgreSQL scans the whole namespace."""
INSERT_LIMIT = "INSERT INTO taskmq_limits(namespace, limit_key, running) VALUES (:namespace, :key, :running)"
INSERT_PARKED = """
INSERT INTO taskmq_parked(namespace, limit_key, handler_id, n, parked, owed, v, j)
VALUES (:namespace, :limit_key, :handler_id, :n, :parked, :owed, :v, :j)
"""
OWING = """
SELECT h.handler_id, limit_key, n FROM taskmq_handlers h JOIN taskmq_parked p ON p.handler_id=h.handler_id AND owed>0
WHERE h.queue_id=:queue ORDER BY h.name, h.version
"""
_OF_LINE = f"handler_id=:handler AND limit_key=:key AND limit_n=:n AND state={PARKED}"
FIRST_TURNS = (
    f"SELECT s1, s2, rtag, seq, lane FROM taskmq_tasks WHERE {_OF_LINE} ORDER BY s1, s2, rtag, seq LIMIT :limit"
)
FIRST_OF_LANE = (
    f"SELECT {TASK_ROW} FROM taskmq_tasks t WHERE lane=:lane AND {_OF_LINE} ORDER BY s1, s2, seq LIMIT :limit"
)
LAST_TURN = f"SELECT max(rtag) FROM taskmq_tasks WHERE lane=:lane AND {_OF_LINE}"
FIRST_PARKED = f"SELECT s1, s2, seq FROM taskmq_tasks WHERE lane=:lane AND state={PARKED} ORDER BY s1, s2, seq LIMIT 1"

LOAD_RATES = """
SELECT limit_key, n, moment, handler_id, terms, opens_at FROM taskmq_rates
WHERE namespace=:namespace AND limit_key IN @keys
"""
DELETE_RATES = "DELETE FROM taskmq_rates WHERE namespace=:namespace AND limit_key=:key"
INSERT_RATE = """
INSERT INTO taskmq_rates(namespace, limit_key, n, moment, handler_id, terms, opens_at)
VALUES (:namespace, :limit_key, :n, :moment, :handler_id, :terms, :opens_at)
"""
OPENING = """
SELECT r.handler_id, limit_key, terms FROM taskmq_handlers h JOIN taskmq_rates r ON r.handler_id=h.handler_id
WHERE h.queue_id=:queue AND opens_at<=:now ORDER BY opens_at, terms, limit_key, h.name, h.version LIMIT :limit
"""
OPENS_AT = f"""
SELECT min((SELECT opens_at FROM taskmq_rates r WHERE r.handler_id=h.handler_id AND opens_at IS NOT NULL
  ORDER BY opens_at LIMIT 1))
FROM taskmq_queues q {JOIN_HANDLERS} WHERE q.namespace=:namespace AND q.name IN @names
"""
SPENT = "SELECT limit_key FROM taskmq_rates WHERE namespace=:namespace AND n=0 AND moment<=:now LIMIT :limit"
FORGET_RATES = f"{DELETE_RATES} AND (n=0 OR n>1) AND moment<=:now"


def _list_values(handler_id: int, limit: Limit) -> dict[str, Any]:
    key, n = join(limit)
    return {"handler": handler_id, "key": key, "n": n}


class ParkedStatements:
    """A session mixin for parked tasks. Engines implement the methods that raise NotImplementedError."""

    namespace: str

    def query(self, statement: str, /, **parameters: Any) -> list[tuple[Any, ...]]:
        """Run a statement and return all rows."""
        raise NotImplementedError

    def execute(self, statement: str, /, **parameters: Any) -> None:
        """Run a statement that returns no rows."""
        raise NotImplementedError

    def query_later(self, statement: str, /, **parameters: Any) -> Callable[[], Sequence[Sequence[Any]]]:
        """Run a query whose rows are needed only after ``send`` or the commit, so that it shares their round trip."""
        rows = self.query(statement, **parameters)
        return lambda: rows

    def send(self) -> None:
        """Send the deferred statements. By default, none are deferred."""

    def tasks_by_seq(self, seqs: Sequence[int], *, lock: bool = False) -> list[TaskRow]:
        raise NotImplementedError

    def write_turns(self, rows: Sequence[tuple[int, int]]) -> None:
        raise NotImplementedError

    def write_limits(self, running: Mapping[str, int], rows: Sequence[ParkedRow]) -> None:
        for key in running:
            for statement in DELETE_LIMITS:
                self.execute(statement, namespace=self.namespace, key=key)
        waiting = {row.limit_key for row in rows}
        for key, count in running.items():
            if count or key in waiting:
                self.execute(INSERT_LIMIT, namespace=self.namespace, key=key, running=count)
        for row in rows:
            self.execute(INSERT_PARKED, namespace=self.namespace, **row._asdict())

    def owing(self, queue_id: int) -> list[tuple[int, str, int]]:
        return [(handler_id, key, n) for handler_id, key, n in self.query(OWING, queue=queue_id)]

    def load_rates(self, keys: Sequence[str]) -> list[RateRow]:
        return [RateRow(*row) for row in self.query(LOAD_RATES, namespace=self.namespace, keys=keys)]

    def write_rates(self, keys: Sequence[str], rows: Sequence[RateRow]) -> None:
        for key in keys:
            self.execute(DELETE_RATES, namespace=self.namespace, key=key)
        for row in rows:
            self.execute(INSERT_RATE, namespace=self.namespace, **row._asdict())

    def opening(self, queue_id: int, now: int, limit: int) -> list[tuple[int, Limit]]:
        rows = self.query(OPENING, queue=queue_id, now=now, limit=limit)
        return [(handler_id, with_terms(key, text)) for handler_id, key, text in rows]

    def next_token(self, names: Sequence[str]) -> Callable[[], int | None]:
        rows = self.query_later(OPENS_AT, namespace=self.namespace, names=names)
        return lambda: rows()[0][0]

    def forget_rates(self, keys: Sequence[str], now: int) -> None:
        for key in keys:
            self.execute(FORGET_RATES, namespace=self.namespace, key=key, now=now)

    def parked_fronts(self, counts: Mapping[ParkedList, int]) -> dict[ParkedList, ParkedFront]:
        answers = [self.query_later(FIRST_TURNS, **_list_values(*at), limit=count) for at, count in counts.items()]
        if answers:
            self.send()
        fronts = {
            at: ParkedFront([ParkedTurn(*row) for row in rows()], []) for at, rows in zip(counts, answers, strict=True)
        }
        tasks = [
            (front, self.query_later(FIRST_OF_LANE, **_list_values(*at), lane=lane, limit=count))
            for at, front in fronts.items()
            for lane, count in Counter(turn.lane for turn in front.turns).items()
        ]
        if tasks:
            self.send()
        for front, rows in tasks:
            front.tasks.extend(TaskRow(*row) for row in rows())
        return fronts

    def last_turns(self, lanes: Sequence[ParkedLane]) -> list[int | None]:
        answers = [
            self.query_later(LAST_TURN, lane=lane, **_list_values(handler_id, limit))
            for lane, handler_id, limit in lanes
        ]
        if answers:
            self.send()
        return [rows()[0][0] for rows in answers]

    def first_parked(self, lane: int) -> Key | None:
        rows = self.query(FIRST_PARKED, lane=lane)
        return tuple(rows[0]) if rows else None
