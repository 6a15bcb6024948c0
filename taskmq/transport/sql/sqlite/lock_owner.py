"""Which process keeps the others from writing to a SQLite file, and whether it stands still.

SQLite's locks are the kernel's, which Linux lists in ``/proc/locks``. Opening the locked file to ask for them would be
wrong: closing it again would drop all locks that this process has on it. On other systems nobody is found.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import NamedTuple

LOCKS = Path("/proc/locks")
WRITER = 120
"""The byte of the ``-shm`` file that whoever writes to a database in WAL mode has locked."""


class Holder(NamedTuple):
    """A process that holds a lock. ``stopped``: by a signal (Ctrl-Z) or a debugger."""

    pid: int
    command: str
    stopped: bool

    def __str__(self) -> str:
        who = "this process" if self.pid == os.getpid() else f"process {self.pid} ({self.command})"
        if self.stopped:
            return f"{who} holds it and is stopped: let it go on (fg, or kill -CONT {self.pid}) or end it."
        return f"{who} holds it."


def holder(path: str) -> Holder | None:
    """Who may write to the database at ``path`` now, or stands at its turnstile; None where that is not to be known."""
    return _lock_holder(f"{path}-shm", WRITER) or _lock_holder(f"{path}-lock", 0)


def _lock_holder(path: str, byte: int) -> Holder | None:
    try:
        inode = os.stat(path).st_ino
        locks = LOCKS.read_text().splitlines()
    except OSError:
        return None
    for line in locks:  # 1: POSIX  ADVISORY  WRITE 4711 fe:01:1234 120 120
        words = line.split()
        if words[1] != "->" and words[3] == "WRITE" and words[5].endswith(f":{inode}") and int(words[6]) == byte:
            return _process(int(words[4]))
    return None


def _process(pid: int) -> Holder | None:
    """What is known of a process; None if it has ended, or is in another container."""
    try:
        command = " ".join(Path(f"/proc/{pid}/cmdline").read_text(errors="replace").replace("\0", " ").split())
        state = Path(f"/proc/{pid}/stat").read_text().rsplit(")", 1)[1].split()[0]
    except OSError:
        return None
    return Holder(pid, command if len(command) <= 80 else f"{command[:80]}…", state in "Tt")


__all__ = ["Holder", "holder"]
