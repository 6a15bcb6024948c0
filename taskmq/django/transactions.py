"""Checkpoints and messages inside ``atomic()``: they join the transaction, or follow its commit."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from taskmq.django.deferred import after_commit


class AtomicTransaction:
    """Django's open transaction. ``connection`` is the driver's, or None if the store is in another database."""

    def __init__(self, django_connection: Any, connection: Any) -> None:
        self._django_connection = django_connection
        self.connection = connection

    def follow(self, on_commit: Callable[[], None], is_stored: Callable[[], bool]) -> Callable[[], bool]:
        """Have ``on_commit`` called after the commit, and return a function that says whether that is still to come."""
        deferred = after_commit(self._django_connection, on_commit)
        return lambda: deferred.pending
