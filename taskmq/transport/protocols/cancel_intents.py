"""The internal store protocol that keeps tasks from starting while a caller's transaction decides to cancel them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal, Protocol, runtime_checkable

from taskmq.state import TaskInfo

Action = Literal["cancel", "skip"]
IntentState = Action | Literal["open", "rolled_back"]
"""The state of a committed intent is its action."""


@runtime_checkable
class CancelIntents(Protocol):
    """A SQL store. A *cancel intent* is a transaction's record that a task is cancelled if the transaction commits."""

    def add_cancel_intents(self, tasks: Sequence[TaskInfo], action: Action, connection: Any) -> set[str]:
        """Add an intent in the caller's transaction for each task that is still waiting, and return their ids."""

    def read_cancel_intent(self, task_id: str) -> IntentState:
        """Return the state of the intent for a claimed task whose envelope has ``has_cancel_intent``."""
