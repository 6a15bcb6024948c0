"""Count the instructions that a Redis server needs for a task, in thousands. Other load does not affect the counts.

Each operation is counted separately (``bench.callgrind``). The figures for batches of one vary by a tenth, depending on
when Lua's garbage collector runs. ``bench.instructions`` measures every store, including the client.

    python -m bench.redis_instructions [plain] [ordered] [parallel] [queues]
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence

from bench.callgrind import callgrind
from bench.common import acknowledge, message
from taskmq.message import Delivery, Message
from taskmq.transport.base import Publish, Reserve
from taskmq.transport.registry import open_store

CALLS = 50
"""The number of calls of each operation."""
QUEUES = [f"q{i}" for i in range(12)]
KINDS: dict[str, Callable[[int], Message]] = {
    "plain": lambda i: message(QUEUES[0]),
    "ordered": lambda i: message(QUEUES[0], partition=f"!{i}"),
    "parallel": lambda i: message(QUEUES[0], partition=f"{i}"),
    "queues": lambda i: message(QUEUES[i % len(QUEUES)]),
}


def operations(kind: str, batch: int) -> dict[str, float]:
    """Return each operation's instructions per task."""
    make = KINDS[kind]
    queues = QUEUES if kind == "queues" else QUEUES[:1]
    batches: list[Sequence[Delivery]] = []

    def publish() -> None:
        for at in range(CALLS):
            store.publish(Publish(messages=[make(at * batch + i) for i in range(batch)]))

    def reserve() -> None:
        claim_params = Reserve(queues=queues, limit=batch, worker="w", runs=False)
        batches.extend(store.reserve(claim_params).deliveries for _ in range(CALLS))

    def settle() -> None:
        while batches:
            acknowledge(store, batches.pop())

    with callgrind() as count:
        server = count.redis()
        store = open_store(server.url())
        for start in range(0, CALLS * batch + 500, 500):
            store.publish(Publish(messages=[make(i) for i in range(start, start + 500)]))
        reserve()
        settle()
        meter = count.meter(server._process.pid)
        counts = {}
        for step in (publish, reserve, settle):
            meter()
            step()
            counts[step.__name__] = meter()
        store.close()
        server.stop()
    return {operation: instructions / (CALLS * batch) / 1000 for operation, instructions in counts.items()}


def main(kinds: list[str]) -> None:
    """Print the operations of each kind, for batches of 1, 10 and 100."""
    for kind in kinds:
        for batch in (1, 10, 100):
            counts = operations(kind, batch)
            print(
                f"{kind} by {batch:<4}",
                *(f"{operation} {count:8.1f}" for operation, count in counts.items()),
                flush=True,
            )


if __name__ == "__main__":
    main(sys.argv[1:] or list(KINDS))
