"""Poll for conditions that have no event."""

import sys
import time
from collections.abc import Callable


def until(condition: Callable[[], object], message: str = "", timeout: float = 20.0) -> None:
    """Poll until the condition is true. Raise AssertionError, which names the caller's line, after the timeout."""
    caller, deadline = sys._getframe(1), time.monotonic() + timeout
    while not condition():
        assert time.monotonic() < deadline, (
            message or f"the condition at {caller.f_code.co_filename}:{caller.f_lineno} is false after {timeout:g} s"
        )
        time.sleep(0.01)
