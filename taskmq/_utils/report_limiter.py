"""Limit how often a recurring problem is reported."""

from __future__ import annotations

from collections.abc import Hashable
from threading import Lock

from taskmq._utils.clock import monotonic

REPORT_INTERVAL = 600.0
"""Seconds between two reports of one subject."""
MAX_SUBJECTS = 100
"""The number of subjects that are reported in one interval."""


class ReportLimiter:
    """Allows one report for each subject in ``REPORT_INTERVAL``. Safe from any thread."""

    def __init__(self) -> None:
        self._lock = Lock()
        self._expiries: dict[Hashable, float] = {}

    def acquire(self, *subject: Hashable) -> bool:
        """Return whether the subject may be reported now, and if so, count the report."""
        with self._lock:
            now = monotonic()
            self._expiries = {key: expiry for key, expiry in self._expiries.items() if expiry > now}
            if subject in self._expiries or len(self._expiries) >= MAX_SUBJECTS:
                return False
            self._expiries[subject] = now + REPORT_INTERVAL
            return True
