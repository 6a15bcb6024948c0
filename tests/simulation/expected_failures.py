"""Known bugs that the simulation finds. Delete an entry together with its bug."""

from __future__ import annotations

import re

from tests.simulation.promises import Violation

_ABANDONED_HANDLER = "After the grace period, a task is handed back while its thread still runs."
_FIRST_RULE = "why names the first rule that applies, although another would still block the task."
_HIDDEN_PARTITION = "why does not say that no worker knows the handler of the partition's first task."

EXPECTED_FAILURES: list[tuple[str, str, str]] = [
    ("an_ordered_partition_runs_one_task", "had abandoned$", _ABANDONED_HANDLER),
    ("no_concurrency_limit_is_exceeded", "had abandoned$", _ABANDONED_HANDLER),
    ("a_long_wait_has_a_named_cause", "in the backlog of its limit", _FIRST_RULE),
    ("a_long_wait_has_a_named_cause", "waits for its turn.* in its partition acme", _HIDDEN_PARTITION),
]
"""The promise, a pattern of the violation's text, and the cause."""


def is_expected(violation: Violation) -> bool:
    return any(
        violation.promise == promise and re.search(pattern, violation.text) for promise, pattern, _ in EXPECTED_FAILURES
    )
