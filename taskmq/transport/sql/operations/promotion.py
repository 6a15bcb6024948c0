"""Promote appended tasks (appending.py) before a claim or a listing depends on their positions."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from taskmq.errors import TaskMQError
from taskmq.transport.sql.constants import DUE, IMMEDIATELY
from taskmq.transport.sql.engine import Engine
from taskmq.transport.sql.operations.locking import locked_queues
from taskmq.transport.sql.operations.queue_state import QueueState
from taskmq.transport.sql.session import Session
from taskmq.transport.sql.statements.fragments import ListQuery

MAX_CLAIM_DELAY = 5_000_000
"""The microseconds for which claims only promote a flood of appended tasks."""
OVERLOAD_BATCH = 100
"""How many tasks a claim from an overloaded queue promotes, in addition to as many as it may take."""
MAX_READ_DELAY, LOCK_POLL_INTERVAL = 1.0, 0.01
"""The seconds for which a listing waits for promotion, and between its attempts to take the lock."""

_NEWEST_APPENDED = ListQuery(
    lambda reads: (
        f"""
SELECT q.name, (SELECT seq FROM taskmq_tasks t ALONG ix_taskmq_tasks_due
  WHERE t.queue_id=q.queue_id AND t.state={DUE} AND t.due_at={IMMEDIATELY} ORDER BY t.due_at DESC, t.seq DESC LIMIT 1)
FROM taskmq_queues q WHERE q.namespace=:namespace AND {reads.first_due_time}={IMMEDIATELY}"""
    )
)
_NEWEST_APPENDED_OF_QUEUES = ListQuery(lambda reads: f"{_NEWEST_APPENDED.build(reads)} AND q.name IN @names")
_IS_UNPROMOTED = f"SELECT 1 FROM taskmq_tasks WHERE seq=:seq AND due_at+0={IMMEDIATELY}"
_QUEUE = "SELECT queue_id FROM taskmq_queues WHERE namespace=:namespace AND name=:name"


class _Flood(NamedTuple):
    """The store's times at which claims have found a flood first and last, and since when they have waited for it."""

    found_at: int
    seen_at: int
    waiting_since: int | None


class Floods:
    """The queues in which this store's claims have found more appended tasks than one transaction promotes.

    An urgent task or a small customer may be at the end of such a flood. Claims therefore take no task until they have
    promoted the tasks that were there when they found it. A flood that lasts for ``MAX_CLAIM_DELAY`` is an *overload*:
    tasks arrive faster than they can be promoted. Claims then take tasks again and promote only small batches, and
    maintenance leaves the queue to them, so that promotion does not occupy the lock.
    """

    def __init__(self) -> None:
        self.by_queue: dict[str, _Flood] = {}

    def is_catching_up(self, now: Callable[[], int]) -> bool:
        """Return whether a flood still delays claims."""
        floods = tuple(self.by_queue.values())
        return any(flood.waiting_since is not None and now() < flood.found_at + MAX_CLAIM_DELAY for flood in floods)

    def is_overloaded(self, name: str, now: Callable[[], int]) -> bool:
        """Return whether a recent claim has found this queue overloaded."""
        flood = self.by_queue.get(name)
        if flood is None or flood.seen_at < flood.found_at + MAX_CLAIM_DELAY:
            return False
        return now() < flood.seen_at + MAX_CLAIM_DELAY

    def delays_claim(self, queue_state: QueueState, now: int) -> bool:
        """Return whether a claim must promote another batch of this queue before it takes tasks."""
        name, promoted_until = queue_state.row.name, queue_state.promoted_until
        flood = self.by_queue.pop(name, None)
        if not queue_state.has_backlog or queue_state.row.paused:
            return False
        # While this store did not look, other workers may have ended the earlier flood.
        if flood is None or (promoted_until > flood.seen_at and now >= flood.seen_at + MAX_CLAIM_DELAY):
            flood = _Flood(now, now, None)
        waiting_since = now if flood.waiting_since is None else flood.waiting_since
        must_wait = promoted_until <= waiting_since and now < flood.found_at + MAX_CLAIM_DELAY
        self.by_queue[name] = _Flood(flood.found_at, now, waiting_since if must_wait else None)
        return must_wait


def promote_before_read(engine: Engine, queues: Sequence[str] = ()) -> None:
    """Promote the appended tasks of these queues, or of all, unless another holder of the lock does so meanwhile.

    A listing must work for a user who may only read, and while a frozen process holds the lock. It then shows the
    appended tasks as due.
    """
    if not engine.publishes_unlocked:
        return
    statement = _NEWEST_APPENDED_OF_QUEUES if queues else _NEWEST_APPENDED
    rows = engine.read(lambda queries: queries.query(statement, names=queues), long=True)
    deadline = time.monotonic() + MAX_READ_DELAY
    with suppress(TaskMQError):
        for name, seq in rows:
            while time.monotonic() < deadline and not engine.write(partial(_try_promotion, name=name, seq=seq)):
                time.sleep(LOCK_POLL_INTERVAL)


def _try_promotion(session: Session, name: str, seq: int) -> bool:
    """Promote one batch if the queue is not locked. Return whether the task ``seq`` has been promoted."""
    if not session.query(_IS_UNPROMOTED, seq=seq):
        return True
    if not session.query(_QUEUE + session.dialect.skip, name=name):
        return False
    with locked_queues(session, [name], new=False) as queue_states:
        return not queue_states[name].has_backlog
