"""Optional fast paths: enqueue and settle plain tasks without the queue lock, and claim them in one statement.

A *plain task* has no partition or limit, and a *simple queue* has no partitions, limits or rate. An engine offers each
protocol through an attribute of its ``Session`` of the same name, which is None otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Protocol, TypeVar

from taskmq.message import Message
from taskmq.transport.base import Renewal, Renewed, Reserve
from taskmq.transport.sql.rows import (
    CountRow,
    DeltaRow,
    KeyRow,
    NewTask,
    PlainClaim,
    PlainSuccess,
    QueueRow,
    StageCount,
)

T = TypeVar("T")
Promise = Callable[[], T]
"""A result that is read after the transaction ends. No decision depends on it, so it needs no extra round trip."""
Notice = tuple[str, str]
"""A notification's channel and payload."""


class UnlockedStatements(Protocol):
    """The statements that do not contend with other transactions (see operations/publish.py)."""

    def keep_queues(self, names: Sequence[str]) -> None:
        """Prevent deletion of these queues until the transaction ends."""
        ...

    def read_queues_unlocked(self, names: Sequence[str], ids: Sequence[str]) -> tuple[list[QueueRow], set[str]]:
        """Return the queues' rows without locking them, and which of these task ids exist."""
        ...

    def find_keys(self, pairs: Sequence[tuple[int, str]]) -> list[KeyRow]:
        """Return the rows of those of these (queue_id, key) pairs that exist."""
        ...

    def write_keys(self, rows: Sequence[KeyRow]) -> None:
        """Insert keys. If another transaction has just taken one, this transaction is retried."""
        ...

    def append_tasks(self, rows: Sequence[NewTask]) -> None:
        """Insert tasks with newly assigned seqs, ignoring the seqs in the rows."""
        ...

    def now(self) -> int:
        """Return the store's time as of ``read_queues_unlocked``."""
        ...

    def add_deltas(self, rows: Sequence[CountRow]) -> None:
        """Add to the counts of unlocked queues, without contention."""
        ...

    def select_uncommitted(self, rows: Sequence[DeltaRow]) -> set[DeltaRow]:
        """Return those of these delta rows that belong to a caller's open transaction. Their ``n`` is ignored."""
        ...


class UnlockedPublisher(Protocol):
    """Enqueueing without the queue lock."""

    def publish_plain(self, messages: Sequence[Message]) -> Promise[bool]:
        """Store plain tasks with distinct ids and keys, if their queues meet the conditions in operations/publish.py.

        The result is False, and nothing is stored, if the conditions fail, a task id or key exists or a handler is not
        registered.
        """
        ...


class FastStatements(Protocol):
    """Statements that check their own conditions, using the server's current time (see operations/fast_path.py)."""

    def publish_locked(self, message: Message) -> Promise[bool]:
        """Lock the queue and store one task that may start now, updating the serving order.

        The result is False, and nothing is stored, if the queue has limits or due timers, or as for ``publish_plain``.
        """
        ...

    def extend_distinct(self, items: Sequence[Renewal]) -> Promise[list[Renewed]]:
        """Renew the leases of distinct tasks, as operations/leases.py does."""
        ...

    def notify_after_commit(self, notice: Notice) -> None:
        """Send a notification in the round trip of COMMIT, but outside the transaction."""
        ...

    def succeed_plain(
        self, rows: Sequence[PlainSuccess], queues: Collection[str], keep: int, counts: Sequence[StageCount] = ()
    ) -> Promise[set[int]]:
        """Move the tasks that are plain, running and of the given epoch to the history, and return their seqs.

        The queues need not be locked. ``counts`` lists the stages that workflow steps among the tasks count towards.
        Nothing is done if these successes would complete one of those stages.
        """
        ...

    def claim_plain(self, claim: Reserve, batch: int) -> Promise[PlainClaim | None]:
        """Claim from a locked queue if it is simple and has nothing due. Otherwise change nothing and give None."""
        ...
