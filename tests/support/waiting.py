"""Poll for conditions that have no event."""

from __future__ import annotations

import time
from collections.abc import Callable


def until(done: Callable[[], object], what: str = "it does not happen", timeout: float = 20.0) -> None:
    """Look until it is so; raises AssertionError if it never is."""
    end = time.monotonic() + timeout
    while not done():
        assert time.monotonic() < end, what
        time.sleep(0.01)
