"""A wall clock that can be changed for one process without changing the machine's.

taskmq reads the time of day from Python and measures durations on the monotonic clock. ``follow`` replaces the former
before taskmq is imported, adding an offset that it reads from a file.
"""

import mmap
import struct
import time
from pathlib import Path

_SIZE = 8


def make(path: Path) -> None:
    """A file for ``follow`` and ``jump``."""
    path.write_bytes(bytes(_SIZE))


def jump(path: Path, seconds: float) -> None:
    """Set the time of day of all processes that follow this file so far from the machine's."""
    with path.open("r+b") as file:
        file.write(struct.pack("q", round(seconds * 1e9)))


def follow(path: Path) -> None:
    """From now on this process's time of day is the machine's plus what the file says."""
    with path.open("rb") as file:
        offset = mmap.mmap(file.fileno(), _SIZE, access=mmap.ACCESS_READ)
    machine = time.time_ns

    def time_ns() -> int:
        return machine() + int(struct.unpack("q", offset[:_SIZE])[0])

    time.time_ns = time_ns
    time.time = lambda: time_ns() / 1e9
