"""Promote appended tasks (appending.py) before a claim or a listing depends on their positions."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial

from taskmq.errors import TaskMQError
from taskmq.transport.sql.constants import DUE, IMMEDIATELY
from taskmq.transport.sql.engine import Engine
from taskmq.transport.sql.operations.queue_state import QueueState, locked_queues
from taskmq.transport.sql.session import Session
from taskmq.transport.sql.statements.fragments import TASK, first

MAX_CLAIM_DELAY = 5_000_000
"""The microseconds for which claims only promote a flood of appended tasks."""
MAX_READ_DELAY, LOCK_POLL_INTERVAL = 1.0, 0.01
"""The seconds for which a listing waits for promotion, and between its attempts to take the lock."""

_NEWEST_APPENDED = f"""
SELECT q.name, (SELECT seq FROM taskmq_tasks t ALONG ix_taskmq_tasks_due
  WHERE t.queue_id=q.queue_id AND t.state={DUE} AND t.due_at={IMMEDIATELY} ORDER BY t.due_at DESC, t.seq DESC LIMIT 1)
FROM taskmq_queues q WHERE q.namespace=:namespace AND {first(TASK)}={IMMEDIATELY}"""
_IS_UNPROMOTED = f"SELECT 1 FROM taskmq_tasks WHERE seq=:seq AND due_at+0={IMMEDIATELY}"
_QUEUE = "SELECT queue_id FROM taskmq_queues WHERE namespace=:namespace AND name=:name"


class Floods:
    """The queues in which this store's claims have found more appended tasks than one transaction promotes.

    An urgent task or a small customer may be at the end of such a flood. Claims therefore take no task until they have
    promoted the tasks that were there when they found it, or until ``MAX_CLAIM_DELAY`` has passed.
    """

    def __init__(self) -> None:
        self.found_at: dict[str, int] = {}

    def is_catching_up(self, now: Callable[[], int]) -> bool:
        """Return whether a flood still delays claims."""
        return any(now() < found_at + MAX_CLAIM_DELAY for found_at in tuple(self.found_at.values()))

    def delays_claim(self, queue_state: QueueState, now: int) -> bool:
        """Return whether a claim must promote another batch of this queue before it takes tasks."""
        name = queue_state.row.name
        found_at = self.found_at.pop(name, now)
        if not queue_state.has_backlog or queue_state.row.paused:
            return False
        if queue_state.promoted_until > found_at:
            if now < found_at + MAX_CLAIM_DELAY:
                return False
            found_at = now  # the entry was that of an earlier flood
        self.found_at[name] = found_at
        return now < found_at + MAX_CLAIM_DELAY


def promote_before_read(engine: Engine, queues: Sequence[str] = ()) -> None:
    """Promote the appended tasks of these queues, or of all, unless another holder of the lock does so meanwhile.

    A listing must work for a user who may only read, and while a frozen process holds the lock. It then shows the
    appended tasks as due.
    """
    if not engine.publishes_unlocked:
        return
    statement = _NEWEST_APPENDED + (" AND q.name IN @names" if queues else "")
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
