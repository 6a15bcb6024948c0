"""The conformance kit for RabbitMQ, which waits in real time because the broker's clock cannot be faked."""

import time
from pathlib import Path

from taskmq._stores.base import Store, Wait
from tests.stores.factories import rabbitmq
from tests.stores.scenarios.kit import Factory, Kit

TIMEOUT = 20.0


class RealTime(Kit):
    """``advance`` moves what workers say of deadlines; delays take their time."""

    def __init__(self, folder: Path, factory: Factory = rabbitmq) -> None:
        super().__init__(factory, folder)

    def soon(self, count: int, *queues: str, store: Store | None = None, batch_size: int = 100) -> list[str]:
        """Claim the next ``count`` tasks as they arrive. Raise AssertionError on timeout."""
        claimed_names: list[str] = []
        end = time.monotonic() + TIMEOUT
        queue_names = queues or ("q",)
        while len(claimed_names) < count:
            assert time.monotonic() < end, f"timed out waiting for {count} tasks; so far: {claimed_names}"
            (store or self.store).wait(Wait(queues=queue_names, timeout=1.0))
            claimed_names += self.claim(min(batch_size, count - len(claimed_names)), *queue_names, store=store)
        return claimed_names

    def lose(self, count: int = 1, worker: str = "doomed", *, started: bool = False) -> list[str]:
        """Claim tasks and drop the connection, which the broker treats as a worker crash."""
        doomed = self.open()
        lost = self.soon(count, store=doomed)
        if started:
            self.store, store = doomed, self.store
            self.start(*lost)
            self.store = store
        doomed.close()
        return lost
