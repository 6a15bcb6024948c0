"""Record whether the running attempt has handled an encrypted value, so that error reports omit its variables.

The record is a mutable object in a context variable. The threads and asyncio tasks of an attempt run in copies of its
context, and so share the object once ``watch_secret_use`` has created it.
"""

from __future__ import annotations

from contextvars import ContextVar
from dataclasses import dataclass


@dataclass(slots=True)
class SecretUse:
    """Whether a value has been encrypted or decrypted so far."""

    has_occurred: bool


_use: ContextVar[SecretUse | None] = ContextVar("taskmq_secret_use", default=None)


def record_secret_use() -> None:
    """Record that the current context has the plaintext of an encrypted value."""
    use = _use.get()
    if use is None:
        _use.set(SecretUse(has_occurred=True))
    else:
        use.has_occurred = True


def has_used_secrets() -> bool:
    """Return whether the current context has had the plaintext of an encrypted value."""
    use = _use.get()
    return use is not None and use.has_occurred


def watch_secret_use() -> SecretUse:
    """Return a new record for the current context and its later copies."""
    use = SecretUse(has_used_secrets())
    _use.set(use)
    return use
