"""The fast path: enqueue plain tasks, or acknowledge them and claim from one plain queue, in one round trip.

A *plain task* has no partition or concurrency limit. Enqueueing it is one statement that checks the queue itself
(publish.py lists the conditions). Unless it has an idempotency key, acknowledging it is one statement without the queue
lock, which finds the task by epoch, removes it and decrements the running count.

A *plain queue* has no partitions, limits or rate. If it is the only queue in a claim and has nothing due, its ready
list is the result, and the claim is one statement after the queue's row lock. The lock is held only while the server
executes, so concurrent claimers wait for each other's statements and not for each other's processes.

The result is still exact. The lock is a separate statement, so the next statement sees current data
(postgresql/session.py) and ``max_running`` counts the tasks running at that time. With a single queue, ``served`` grows
by the number of tasks claimed and needs no clamping. Reapers and general settles lock the task rows that they release,
so a concurrent acknowledgement either precedes them or fails.

A workflow step is acknowledged in the same way and counted under its stages' locks, as long as those stages still wait
for other steps. This covers all but the last members of a group.

Everything else falls back to the general path (settle.py, reserve.py) in a following transaction. After repeated
fallbacks, a queue briefly skips the fast path.

On PostgreSQL, the fast path is 1.0 to 1.5 times as fast as the general path with one claimer, and 2.4 to 2.9 times with
ten claimers of one queue. The remaining cost is in the server. In a large batch, a task takes 20 µs to claim (a new row
version in three indexes) and 11 µs to acknowledge. A single task takes 450 µs, mostly the overhead of five small
statements.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Sequence

from taskmq._utils.ids import is_step
from taskmq.message import DEFAULT_RETENTION_OK, Delivery, Message
from taskmq.outcome import Ack
from taskmq.transport.base import Reserve, Reserved, Settlement
from taskmq.transport.sql.fast_session import Promise
from taskmq.transport.sql.operations.publish import are_plain
from taskmq.transport.sql.operations.reserve import delivery
from taskmq.transport.sql.operations.workflows import counts_of
from taskmq.transport.sql.rows import PlainClaim, PlainSuccess
from taskmq.transport.sql.session import Session

FALLBACK_PERIOD = 0.25
"""Seconds for which a queue skips the fast path after falling back twice within that time."""

Write = Callable[[Callable[[Session], Promise[bool]]], Promise[bool]]
"""``Engine.write``."""
Done = tuple[list[bool], Reserved | None]
"""Which settlements were applied, and the claim's result, or None if the claim needs the general path."""


class FastPath:
    """Decides which operations of one store use the fast path."""

    def __init__(self) -> None:
        self._skip_until: dict[str, float] = {}
        """The time until which to skip the fast path, by queue name for claims and by "publish <name>" for enqueues.

        Enqueues with idempotency keys use "keyed <name>", so that duplicates do not slow down tasks without keys.
        """

    def publish(self, write: Write, messages: Sequence[Message]) -> bool:
        """Store plain tasks. Return False, with nothing stored, if the fast path does not apply."""
        kind = "keyed" if any(message.key is not None for message in messages) else "publish"
        keys = [f"{kind} {name}" for name in {message.queue for message in messages}]
        if any(map(self._is_skipped, keys)) or not are_plain(messages):
            return False

        def store(session: Session) -> Promise[bool]:
            assert session.plain is not None
            return session.plain.publish_plain(messages)

        stored = write(store)()
        if not stored:
            self._record_fallback(keys)
        return stored

    def fits(self, items: Sequence[Settlement], claim: Reserve | None) -> bool:
        """Return whether the fast path is worth trying for these settlements and this claim."""
        if claim is not None:
            if not claim.takes_all or claim.reservation or len(claim.queues) != 1 or claim.limit < 1:
                return False
            if self._is_skipped(claim.queues[0]):
                return False
        return all(_is_plain(item) for item in items) and counts_of(_steps(items)) is not None

    def go(self, session: Session, items: Sequence[Settlement], claim: Reserve | None) -> Promise[Done]:
        """Send the settlements and the claim. As everywhere, the queue is locked before the tasks."""
        fast, steps = session.fast, _steps(items)
        assert fast is not None
        counts = counts_of(steps)
        if counts is None:  # another thread has changed the cached stage since ``fits``
            return lambda: ([False] * len(items), None)
        if claim is not None:
            session.lock_later(claim.queues)
        queues = {item.delivery.queue for item in items}
        acked = fast.succeed_plain([_success(item) for item in items], queues, DEFAULT_RETENTION_OK, counts)
        claimed = None if claim is None else fast.claim_plain(claim, random.getrandbits(62))

        def done() -> Done:
            ended = _ended(items, acked())
            if claim is None or claimed is None:
                return ended, Reserved(deliveries=[])
            got = self._reserved(claim, claimed())
            if steps and not all(ended) and got is not None and not got.deliveries:
                return ended, None  # settling the remaining steps may make their dependents claimable
            return ended, got

        return done

    def _is_skipped(self, what: str) -> bool:
        return bool(self._skip_until) and self._skip_until.get(what, 0.0) > time.monotonic()

    def _record_fallback(self, what: Sequence[str]) -> None:
        """Record a fallback. A single one is ignored, as it may be due to a queue's first task or a due timer."""
        now = time.monotonic()
        noted = {key: end for key, end in self._skip_until.items() if end > now - FALLBACK_PERIOD}
        for key in what:
            noted[key] = now + FALLBACK_PERIOD if key in noted else now
        self._skip_until = noted

    def _reserved(self, claim: Reserve, claimed: PlainClaim | None) -> Reserved | None:
        name = claim.queues[0]
        if claimed is None:
            self._record_fallback([name])
            return None
        now, lease = claimed.now, claimed.lease_us or claim.lease
        deliveries = [delivery(task, name, bool(claimed.aging_us), now + lease, lease) for task in claimed.tasks]
        if len(deliveries) == claim.limit:
            return Reserved(deliveries=deliveries)
        ends = [claimed.due_at, claimed.lease_end, now + lease if deliveries else None]
        return Reserved(deliveries=deliveries, next_due=min((end for end in ends if end is not None), default=None))


def _is_plain(item: Settlement) -> bool:
    task: Delivery = item.delivery
    return (
        isinstance(item.outcome, Ack) and task.partition is None and task.limit_key is None and task.token is not None
    )


def _ended(items: Sequence[Settlement], gone: set[int]) -> list[bool]:
    """Return which items were applied. Of several deliveries of one task, only the latest counts, and only once."""
    if len(gone) == len(items):
        return [True] * len(items)
    latest: dict[int, int] = {}
    for item in items:
        latest[item.delivery.token] = max(latest.get(item.delivery.token, 0), item.delivery.epoch)
    ended = []
    for item in items:
        token = item.delivery.token
        ended.append(token in gone and item.delivery.epoch == latest[token])
        if ended[-1]:
            gone.discard(token)
    return ended


def _steps(items: Sequence[Settlement]) -> list[str]:
    return [item.delivery.id for item in items if is_step(item.delivery.id)]


def _success(item: Settlement) -> PlainSuccess:
    assert isinstance(item.outcome, Ack)
    result = item.outcome.result
    return PlainSuccess(
        item.delivery.token,
        item.started_ago,
        None if result is None else result.decode(),
        item.delivery.id,
        item.delivery.epoch,
    )
