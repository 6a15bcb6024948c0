"""Exceptions that a handler raises to control what happens to its task. They do not report errors.

They do not derive from TaskMQError, so ``except TaskMQError`` never catches them. ``except Exception`` does, so raise
them outside such a block.
"""

from __future__ import annotations

from taskmq._utils.durations import TEN_YEARS, Duration, microseconds
from taskmq.errors import InvalidArgument


class Signal(Exception):
    """The base class of ``RetryLater``, ``Defer`` and ``Dead``."""


class RetryLater(Signal):
    """Raise this in a handler to retry the task after a delay. It consumes an attempt.

    Args:
        delay: Seconds, a string such as ``"5m"``, or a timedelta. At most ten years.
        partition: Whether to block the task's whole parallel partition during the delay. An ordered partition is always
            blocked.

    Raises:
        InvalidArgument: ``delay`` is not a valid duration.

    """

    def __init__(self, delay: Duration, partition: bool = False) -> None:
        super().__init__(delay)
        self.delay = microseconds("RetryLater delay", delay, 0.0, TEN_YEARS)
        self.partition = partition


class Defer(Signal):
    """Raise this in a handler to run the task again after a delay, without consuming an attempt.

    Args:
        delay: Seconds, a string such as ``"5m"``, or a timedelta. At most ten years.
        partition: Whether to block the task's whole parallel partition during the delay. An ordered partition is always
            blocked.

    Raises:
        InvalidArgument: ``delay`` is not a valid duration.

    """

    def __init__(self, delay: Duration, partition: bool = False) -> None:
        super().__init__(delay)
        self.delay = microseconds("Defer delay", delay, 0.0, TEN_YEARS)
        self.partition = partition


class Dead(Signal):
    """Raise this in a handler to fail the task permanently, even if it has attempts left.

    Args:
        reason: The explanation that is stored with the dead letter.

    Raises:
        InvalidArgument: ``reason`` is empty or not a string.

    """

    def __init__(self, reason: str) -> None:
        if not isinstance(reason, str) or not reason:
            raise InvalidArgument(f"the reason of Dead must be a non-empty string, not {reason!r}")
        super().__init__(reason)
        self.reason = reason
