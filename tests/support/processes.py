"""Inspect processes that a test did not start directly."""

from pathlib import Path


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie.

    Read the state and not the command line, which is empty for a moment after ``exec``.
    """
    try:
        status = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    return status.rpartition(")")[2].split()[0] not in ("Z", "X")
