"""List, pause and resume limit keys. The interface is in ``transport/limit_control.py``."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from taskmq.policy.limits import UNTIL_RESUMED
from taskmq.queue import Limit
from taskmq.transport.base import Backlog, LimitInfo
from taskmq.transport.limit_control import BACKLOG_SAMPLE, in_order
from taskmq.transport.limit_encoding import join, with_terms
from taskmq.transport.sql.constants import PARKED
from taskmq.transport.sql.operations.budgets import Query
from taskmq.transport.sql.operations.limit_state import PAUSE_HANDLER, TIMER_TERMS, LimitState
from taskmq.transport.sql.session import Session

_BUSY_KEYS = f"""
SELECT limit_key FROM taskmq_limits l WHERE namespace=:namespace AND limit_key>:after AND (running>0 OR (
  SELECT count(*) FROM taskmq_parked p WHERE p.namespace=l.namespace AND p.limit_key=l.limit_key
  AND (handler_id<>{PAUSE_HANDLER} OR v>:now))>0)
ORDER BY limit_key LIMIT :limit
"""
_PAUSES = f"""
SELECT limit_key, v FROM taskmq_parked WHERE namespace=:namespace AND handler_id={PAUSE_HANDLER} AND owed>0 AND v>:now
"""
_LISTS = """
SELECT p.limit_key, p.handler_id, p.n, q.name, p.parked, p.owed FROM taskmq_parked p
JOIN taskmq_handlers h ON h.handler_id=p.handler_id JOIN taskmq_queues q ON q.queue_id=h.queue_id
WHERE p.namespace=:namespace AND p.limit_key IN @keys
"""
_TIMERS = """
SELECT limit_key, n, handler_id, terms, opens_at FROM taskmq_rates
WHERE namespace=:namespace AND limit_key IN @keys AND n<0
"""
_NEXT_TASKS = f"""
SELECT coalesce(retry_at, available_at), priority FROM taskmq_tasks
WHERE handler_id=:handler AND limit_key=:key AND limit_n=:n AND state={PARKED}
ORDER BY s1, s2, rtag, seq LIMIT {BACKLOG_SAMPLE}
"""


def busy_keys(query: Query, after: str, limit: int, now: int) -> list[str]:
    """Return one page of the keys that have running or parked tasks or a pause."""
    return [key for (key,) in query(_BUSY_KEYS, after=after, limit=limit, now=now)]


def pauses(query: Query, keys: Sequence[str], now: int) -> dict[str, int]:
    """Return the end of the pause of each paused key, among ``keys`` unless that is empty."""
    rows = query(f"{_PAUSES} AND limit_key IN @keys", now=now, keys=keys) if keys else query(_PAUSES, now=now)
    return {row[0]: row[1] for row in rows}


def with_backlogs(query: Query, infos: Sequence[LimitInfo], now: int) -> list[LimitInfo]:
    """Add their backlogs to these keys."""
    keys = [info.key for info in infos if info.parked]
    if not keys:
        return list(infos)
    paused = {info.key for info in infos if info.paused_until}
    timers = query(_TIMERS, keys=keys)
    terms = {(key, n): (text, opens_at) for key, n, _, text, opens_at in timers}
    pause_ends = {(key, handler_id): opens_at for key, _, handler_id, text, opens_at in timers if text == TIMER_TERMS}
    backlogs: dict[str, list[Backlog]] = {key: [] for key in keys}
    for key, handler_id, n, queue, parked, owed in query(_LISTS, keys=keys):
        if n > 0:
            limit, opens_at = Limit(key, n), pause_ends.get((key, handler_id))
        elif (key, n) in terms:
            limit, opens_at = with_terms(key, terms[key, n][0]), terms[key, n][1]
        else:  # the list has changed between the two statements
            continue
        stored_key, stored_n = join(limit)
        if tasks := query(_NEXT_TASKS, handler=handler_id, key=stored_key, n=stored_n):
            since, priority = min(map(tuple, tasks))
            is_open = key not in paused and (owed > 0 or (opens_at is not None and opens_at <= now))
            backlogs[key].append(Backlog(queue=queue, parked=parked, since=since, priority=priority, is_open=is_open))
    return [replace(info, backlogs=in_order(backlogs.get(info.key, ()))) for info in infos]


def pause(session: Session, key: str, duration: int | None) -> None:
    """Pause a key for this duration, or until it is resumed."""
    limits = LimitState(session)
    limits.pause(key, UNTIL_RESUMED if duration is None else session.now() + duration)
    limits.flush()


def resume(session: Session, key: str) -> None:
    """End the pause of a key."""
    limits = LimitState(session)
    limits.change(Limit(key, 1)).resume()
    limits.flush()


def forget_keys(session: Session, keys: Sequence[str]) -> None:
    """Delete the pauses and the rate state of these keys if they are over."""
    limits = LimitState(session)
    limits.drop_past_pauses(keys)
    limits.flush()
    session.forget_rates(keys, session.now())
