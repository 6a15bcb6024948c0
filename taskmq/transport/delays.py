"""The optional store operation that makes a delayed task due now."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol, cast

from taskmq.errors import ConfigError


class Delays(Protocol):
    """A store that can end the delay of a task."""

    def end_delays(self, task_ids: Sequence[str]) -> list[bool]:
        """Make each task that waits for its first start or for a retry due now. Return whether it was such a task.

        A task that waits for workflow steps is not changed. Pauses, limits and the order of partitions still apply.
        """
        ...


def can_end_delays(store: object) -> bool:
    """Return whether the store implements ``Delays``."""
    return hasattr(store, "end_delays")


def end_delays(store: object, task_ids: Sequence[str]) -> list[bool]:
    """Call ``Delays.end_delays``, or raise ConfigError if the store does not implement it."""
    if not can_end_delays(store):
        raise ConfigError(
            f"{getattr(store, 'name', 'this store')} cannot run a delayed task early: enqueue the task again without "
            "a delay, or use redis://, postgresql://, mysql:// or sqlite://"
        )
    return cast(Delays, store).end_delays(task_ids)
