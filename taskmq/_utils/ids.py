"""Task ids: UUIDv7 (RFC 9562), as 32 lower-case hex digits; of steps of workflows UUIDv8.

Time-ordered, so an index on them grows at one end. Ids of one process are strictly increasing: within a
millisecond the last 32 of the 74 random bits are counted upwards from a fresh random start (RFC 9562 §6.2, method 2).

The first 26 digits of a step's id are its workflow, the last six its number in it, 0 for the root. So whether a task
belongs to a workflow costs one comparison, and a workflow's tasks are a range of ids.
"""

from __future__ import annotations

import os
import threading
import time

_LAST_COUNT = (1 << 32) - 1

_lock = threading.Lock()
_last_ms = 0
_stem = ""
"""The first 24 digits, which the ids of one millisecond share."""
_counter = 0


def new_id() -> str:
    """A new task id, greater than every earlier one of this process."""
    global _last_ms, _stem, _counter
    with _lock:
        now_ms = time.time_ns() // 1_000_000
        if now_ms > _last_ms or _counter == _LAST_COUNT:
            ms, chance = max(now_ms, _last_ms + 1), os.urandom(11)
            digits = chance.hex()
            stem = f"{ms.to_bytes(6).hex()}7{digits[:3]}{'89ab'[chance[6] & 3]}{digits[3:10]}"
            _last_ms, _stem, _counter = ms, stem, int.from_bytes(chance[7:]) >> 1  # top bit free: room to count
        _counter += 1
        return _stem + _counter.to_bytes(4).hex()


_NUMBER = 26
"""Where a step's number begins."""


def new_workflow() -> str:
    """What the ids of a new workflow's steps begin with: 48 bits of time and 50 of chance."""
    chance = int.from_bytes(os.urandom(7), "big")
    time_ms = time.time_ns() // 1_000_000
    return f"{time_ms:012x}8{chance >> 44 & 0xFFF:03x}{8 | chance >> 42 & 3:x}{chance & (1 << 36) - 1:09x}"


def step_id(workflow: str, number: int) -> str:
    """The id of a workflow's step."""
    return f"{workflow}{number:06x}"


def is_step(task_id: str) -> bool:
    """Whether a task is a step of a workflow, or the root of one."""
    return task_id[12] == "8"


def workflow_of(task_id: str) -> str:
    """The workflow of a step."""
    return task_id[:_NUMBER]


def number_of(task_id: str) -> int:
    """A step's number in its workflow; 0: it is the root."""
    return int(task_id[_NUMBER:], 16)


def _forget_after_fork() -> None:
    """A forked child must not repeat its parent's counter."""
    global _lock, _last_ms
    _lock = threading.Lock()
    _last_ms = 0


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget_after_fork)
