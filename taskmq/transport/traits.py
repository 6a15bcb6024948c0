"""The optional attributes by which a store adjusts the behaviour of the code that uses it.

A store sets only the attributes whose defaults do not fit, and needs no base class. ``features.py`` has the optional
protocols.
"""

from __future__ import annotations

import sys
from typing import Any, cast


class Traits:
    """Each optional attribute with its default."""

    max_batch_bytes: int = sys.maxsize
    """The total size of messages that one ``publish`` should not exceed."""
    stages_batches: bool = False
    """Whether ``publish`` accepts more than ``max_batch_bytes``, because it sends a large batch in parts."""
    skips_suspended_tasks: bool = False
    """Whether ``end_delays`` ignores suspended tasks, so that the caller need not read the tasks first."""
    stores_handler_options: bool = False
    """Whether the store accepts the outcome ``WithLimit`` although it does not implement ``DefinesLimits``."""

    # ── the sandbox and eager mode, which replace the app's real store ──

    assumes_commit: bool = False
    """Whether the store cannot see the caller's transaction, and assumes that it commits."""
    skips_sleep: bool = False
    """Whether sleeps and the delays between a step's retries end immediately."""
    has_senders: bool = True
    """Whether other code can reach the tasks to send them messages."""
    stands_for_sql: bool = True
    """Whether the real store could join the caller's transaction."""
    keeps_checkpoints: bool = True
    """Whether the real store has checkpoints."""
    holds_workflows: bool = True
    """Whether the real store has workflows."""


class _WithDefaults:
    __slots__ = ("_store",)

    def __init__(self, store: object) -> None:
        self._store = store

    def __getattr__(self, name: str) -> Any:
        return getattr(self._store, name, getattr(Traits, name))


def traits_of(store: object) -> Traits:
    """Return a view of the store's optional attributes, with the default for each one that it lacks."""
    return cast(Traits, _WithDefaults(store))
