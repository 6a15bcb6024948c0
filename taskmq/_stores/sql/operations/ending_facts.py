"""Collect the inputs of ``_rules/endings.py`` for tasks that are about to finish without success."""

from collections.abc import Sequence

from taskmq._model.validation import DEBOUNCE_MARK
from taskmq._rules.checkpoints import SUSPENDED
from taskmq._rules.endings import KEEPS_KEY, EndingFacts, can_hold
from taskmq._stores.sql.constants import KEY_UNTIL_END
from taskmq._stores.sql.operations.ending_records import WITH_STEPS
from taskmq._stores.sql.rows.tasks import TaskRow
from taskmq._stores.sql.session import Session
from taskmq.state import TaskState

_FLAGS = f"""SELECT seq, body LIKE :with_steps,
  (SELECT 1 FROM taskmq_checkpoints c WHERE c.task_id=t.id AND c.name='{SUSPENDED}') IS NOT NULL,
  body LIKE :with_intent AND body NOT LIKE :marked_later,
  (SELECT 1 FROM taskmq_checkpoints c WHERE c.task_id=t.id AND c.name='{KEEPS_KEY}') IS NOT NULL
FROM taskmq_tasks t WHERE seq IN #seqs"""
_PATTERNS = {
    "with_steps": WITH_STEPS,
    "with_intent": '%"has_cancel_intent":true%',
    "marked_later": '%"is_marked_later":true%',
}


class EndingFactsReader:
    """Reads the facts that a ``TaskRow`` lacks, but only for the tasks whose endings depend on them."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._flags: dict[int, list[bool]] = {}

    def load(self, tasks: Sequence[TaskRow], state: TaskState, *, are_replaceable: bool = False) -> None:
        """Read the facts of many tasks in one statement. The cancellation of a replaceable task needs no others."""
        if are_replaceable:
            self._flags |= {task.seq: [False, False, True, False] for task in tasks}
        seqs = [task.seq for task in tasks if task.seq not in self._flags and _needs_flags(task, state)]
        for seq, *flags in self._session.query(_FLAGS, seqs=seqs, **_PATTERNS) if seqs else ():
            self._flags[seq] = list(map(bool, flags))

    def facts_of(self, task: TaskRow, state: TaskState, *, is_handed_back: bool) -> EndingFacts:
        """Return the facts of a task, except those of its outcome and its queue."""
        self.load([task], state)
        has_steps, has_suspended, is_replaceable, keeps_key = self._flags.get(task.seq, (False,) * 4)
        return EndingFacts(
            state,
            order=task.code,
            has_started=_has_started(task, is_handed_back=is_handed_back),
            has_failed_attempt=task.attempts > 0 and task.lane != 0,  # a moved task may not have joined its order
            has_steps=has_steps,
            has_suspended=has_suspended,
            key_ends_with_task=task.key_mode == KEY_UNTIL_END,
            is_debounced=(task.idem_key or "").startswith(DEBOUNCE_MARK),
            is_replaceable=is_replaceable,
            keeps_key=keeps_key,
        )


def _needs_flags(task: TaskRow, state: TaskState) -> bool:
    if task.attempts:
        return state is TaskState.EXPIRED and can_hold(task.code)
    return state is not TaskState.FAILED and task.idem_key is not None


def _has_started(task: TaskRow, *, is_handed_back: bool) -> bool:
    """Return whether a task's handler may have been called. ``ending.lua`` has a port.

    A start leaves an attempt, a lost lease or a delay behind, or else ends ``expires`` (``transitions.ends_expiry``).
    """
    if not task.epoch:
        return False
    if task.attempts or task.expiries or task.retry_at is not None:
        return True
    return not (is_handed_back and task.epoch == 1) and task.expires_at in (None, task.deadline_at)
