"""Require that a generated check has started tasks, because a check without work passes too.

With ``TEST_WORK_LOG=FILE``, each check also appends its count to that file.
"""

import os


def require_starts(check: str, store: str, count: int, minimum: int) -> None:
    """Raise AssertionError if a check has started fewer than ``minimum`` tasks on a store."""
    if path := os.environ.get("TEST_WORK_LOG"):
        with open(path, "a") as log:
            log.write(f"{check}\t{store}\t{count}\t{minimum}\n")
    assert count >= minimum, f"{check} has started only {count} tasks on {store}, and must start {minimum}"
