"""A queue whose tasks are parked at many limit keys."""

from collections.abc import Sequence

from taskmq import Limit
from taskmq.outcome import Ack
from tests.stores.scenarios.kit import Kit

SITUATIONS = ("free slots", "unused turns", "new tokens")
"""The reasons for which all keys need a claim. With unused turns, a second handler waits behind each turn."""
BATCH_SIZE = 100


def park_tasks(kit: Kit, key_count: int, handlers: Sequence[str] = ("a", "a"), rate: str | None = None) -> list[str]:
    """Start a task at each key, and park one for each of ``handlers``. Return the names of the running tasks.

    The keys are numbers with five digits. A running task has its key as its name, and a parked task ``key/position``.
    """
    keys = [f"{number:05}" for number in range(key_count)]
    for start in range(0, key_count, BATCH_SIZE):
        limits = [Limit(key, 1, rate=rate) for key in keys[start : start + BATCH_SIZE]]
        kit.enqueue_all([kit.message(limit.key, handler="a", limit=limit) for limit in limits])
        assert len(kit.claim(len(limits))) == len(limits)
        for position, handler in enumerate(handlers):
            kit.enqueue_all([kit.message(f"{limit.key}/{position}", handler=handler, limit=limit) for limit in limits])
        assert kit.claim(1) == []
        kit.advance(0.001)
    return keys


def finish_tasks(kit: Kit, names: Sequence[str]) -> None:
    """Acknowledge these tasks in batches."""
    for start in range(0, len(names), BATCH_SIZE):
        assert all(kit.settle_all((name, Ack()) for name in names[start : start + BATCH_SIZE]))


def prepare(kit: Kit, situation: str, key_count: int) -> None:
    """Bring this many keys into one of the ``SITUATIONS``."""
    handlers = ("a", "b" if situation == "unused turns" else "a")
    finish_tasks(kit, park_tasks(kit, key_count, handlers, "1/m" if situation == "new tokens" else None))
    kit.advance(61)
    if situation == "unused turns":
        kit.configure(max_running=1)
        while kit.request_claim(BATCH_SIZE).more:
            pass
        kit.configure()
