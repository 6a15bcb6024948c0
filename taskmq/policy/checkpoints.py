"""The rules for the named values that a long task stores (model.md §14).

A store keeps one map from keys to strings for each task. It interprets only these keys:

* ``message:<name>``: a message, or the timeout of the wait for it. The first write wins.
* ``suspended``: the epoch in which the task last suspended itself, and the key that it waits for.
* ``sent``: the number of messages and their total size, as ``count,bytes``.
* ``completed``: the result that ``complete()`` committed in the handler's transaction, on SQL stores.

The Redis scripts ``save.lua``, ``send.lua`` and ``settle.lua`` have a port of these rules.
"""

from __future__ import annotations

from collections.abc import Mapping

MESSAGE = "message:"
SUSPENDED = "suspended"
SENT = "sent"
COMPLETED = "completed"

MAX_NAME_BYTES = 200
MAX_VALUE_BYTES = 256 * 1024
MAX_CHECKPOINTS = 10_000
"""The maximum number of checkpoints, cursors, sleeps and receives of one task."""
MAX_MESSAGES = 1000
MAX_TOTAL_BYTES = 8 * 1024 * 1024
"""The maximum size of a task's checkpoints. The same limit applies separately to its messages."""


def is_write_once(key: str) -> bool:
    """Return whether the first value that is stored under the key stays."""
    return key.startswith(MESSAGE)


def suspension(epoch: int, key: str) -> str:
    """Return the value of ``suspended`` for a task that waits for ``key``. The next claim makes it stale."""
    return f"{epoch} {key}"


def awaited_key(values: Mapping[str, str], epoch: int) -> str | None:
    """Return the key that an unclaimed task of this epoch waits for, or None if it is not suspended."""
    suspended_in, _, key = values.get(SUSPENDED, "").partition(" ")
    return key if suspended_in == str(epoch) and not (is_write_once(key) and key in values) else None


def count_message(sent: str | None, data: str) -> str | None:
    """Return the value of ``sent`` after one more message, or None if the message would exceed a limit."""
    count, size = map(int, (sent or "0,0").split(","))
    count, size = count + 1, size + len(data.encode())
    return f"{count},{size}" if count <= MAX_MESSAGES and size <= MAX_TOTAL_BYTES else None
