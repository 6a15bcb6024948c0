"""Known bugs that the simulation finds. Delete an entry together with its bug."""

from __future__ import annotations

import re

from tests.simulation.promises import Violation

_ABANDONED_HANDLER = "After the grace period, a task is handed back while its thread still runs."

EXPECTED_FAILURES: list[tuple[str, str, str]] = [
    ("an_ordered_partition_runs_one_task", "had abandoned$", _ABANDONED_HANDLER),
    ("no_concurrency_limit_is_exceeded", "had abandoned$", _ABANDONED_HANDLER),
]
"""The promise, a pattern of the violation's text, and the cause."""


def is_expected(violation: Violation) -> bool:
    return any(
        violation.promise == promise and re.search(pattern, violation.text) for promise, pattern, _ in EXPECTED_FAILURES
    )
