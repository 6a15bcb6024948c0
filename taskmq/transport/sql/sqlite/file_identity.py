"""Detect a database file or write-ahead log that was deleted or replaced while it was open.

SQLite keeps writing to an unlinked file without an error, so those tasks would be lost when the process exits.
"""

from __future__ import annotations

import os
import sqlite3
from contextlib import suppress

from taskmq._utils import system
from taskmq.errors import TransportError


class FileIdentity:
    """The inodes of the files that a connection has open."""

    def __init__(self, path: str, connection: sqlite3.Connection) -> None:
        resolved = connection.execute("PRAGMA database_list").fetchone()[2]  # the log lies next to a symlink's target
        self._inodes: list[tuple[bytes, int]] = []
        if not system.OPEN_FILES_CAN_BE_DELETED:
            return
        for name in map(os.fsencode, (path, f"{resolved}-wal")):
            with suppress(OSError):  # there is no log outside WAL mode
                self._inodes.append((name, os.stat(name).st_ino))

    def check(self) -> None:
        """Raise TransportError if one of the paths no longer leads to the open file."""
        for name, inode in self._inodes:
            try:
                if os.stat(name).st_ino == inode:  # runs for every commit, and Path is slower
                    continue
                change = "replaced"
            except (FileNotFoundError, NotADirectoryError):
                change = "deleted or moved"
            except OSError:  # for example, the process has dropped its privileges; the open file still works
                continue
            raise TransportError(
                f"{os.fsdecode(name)} was {change} while this process had it open; nothing was stored. "
                "Stop every process that uses the database, then start them again (see docs/backup.md)"
            )
