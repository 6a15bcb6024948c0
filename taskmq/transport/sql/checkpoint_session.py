"""The statements of a session for long tasks (operations/checkpoints.py)."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from taskmq.message import Delivery


class CheckpointSession(Protocol):
    """The statements on ``taskmq_checkpoints``. An older database may lack the table, and only these then fail."""

    def save_values(self, delivery: Delivery, values: Mapping[str, str]) -> Callable[[], bool]:
        """Store values if the delivery holds its task. The result says whether it did, after the transaction."""
        ...

    def read_values(self, task_id: str, keys: Sequence[str]) -> dict[str, str]:
        """Return those of these values that the task has."""
        ...

    def write_values(self, task_id: str, values: Mapping[str, str], keep_until: int | None = None) -> None:
        """Store values. Until ``keep_until`` they are kept even if the task does not exist."""
        ...

    def add_value(self, task_id: str, key: str, data: str, keep_until: int | None = None) -> bool:
        """Insert a value. Return False if the key has one, after waiting for a transaction that has inserted it."""
        ...

    def delete_value(self, task_id: str, key: str) -> bool:
        """Delete a value. Return False if there was none."""
        ...

    def renew_budget(self, delivery: Delivery) -> None:
        """Set the task's counts of attempts and expired leases to zero, if the delivery holds it."""
        ...

    def clear_values(self, task_ids: Sequence[str]) -> None:
        """Delete the values of these tasks, except a committed completion."""
        ...

    def delete_orphaned_values(self, task_ids: Sequence[str], now: int) -> None:
        """Delete the values of these deleted tasks, except those that are kept until after ``now``."""
        ...

    def lock_failed(self, task_ids: Sequence[str]) -> set[str]:
        """Lock and return those of these tasks that are FAILED."""
        ...

    def make_due(self, seq: int, now: int) -> None:
        """End the delay of a task that waits outside its ready list."""
        ...

    def add_completion(self, task_id: str, result: str) -> bool:
        """Insert a task's completion in the caller's transaction. Return False if it has a committed one."""
        ...

    def is_completing(self, task_id: str) -> bool:
        """Return True if an open transaction has added the task's completion. It may also be True after the commit."""
        ...

    def mark_completing(self, seq: int, now: int) -> None:
        """Record in a running task's row that it may have a completion."""
        ...
