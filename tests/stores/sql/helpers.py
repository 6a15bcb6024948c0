"""What the tests of the SQL stores share."""

from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import psycopg

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Limit, Partition
from taskmq._stores.base import Claim, Enqueue, Receipt, Settle, Settlement, Store
from taskmq.outcome import Ack
from tests.support.sql_servers import PostgresServer


def message(
    queue: str = "q", partition: str | Partition | None = None, limit: Limit | None = None, key: str | None = None
) -> Message:
    task_partition = Partition(partition) if isinstance(partition, str) else partition
    return Message(
        id=new_id(), queue=queue, handler="h", body=encode(Envelope()), partition=task_partition, limit=limit, key=key
    )


def enqueue(store: Store, count: int = 1, queue: str = "q") -> list[Receipt]:
    return store.enqueue(Enqueue(messages=[message(queue) for _ in range(count)]))


def enqueue_all(store: Store, *messages: Message) -> None:
    store.enqueue(Enqueue(messages=messages))


def churn(
    store: Store,
    rounds: int,
    queue: str,
    deliveries: Sequence[Delivery] = (),
    batch: int = 10,
    partition: str | None = None,
    keys: str | None = None,
) -> None:
    """Run every hot-path operation on a queue, settling ``deliveries`` first. Rounds use new partitions and keys."""
    if deliveries:
        acknowledge(store, deliveries)
    for number in range(rounds):
        acknowledge(store, claim(store, batch, queue))
        suffixes = [f"{number}-{n}" for n in range(batch)]
        enqueue_all(store, *(message(queue, partition and partition + at, key=keys and keys + at) for at in suffixes))


def claim(store: Store, n: int = 10, queue: str = "q") -> list[Delivery]:
    return store.claim(Claim(queues=[queue], limit=n, worker="w")).deliveries


def acknowledge(store: Store, deliveries: Sequence[Delivery]) -> list[bool]:
    return store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))


def work_off_by_all(stores: Sequence[Store]) -> list[str]:
    """Drain with each store in a separate thread, and return their results concatenated."""
    with ThreadPoolExecutor(len(stores)) as pool:
        return [task_id for done in pool.map(work_off, stores) for task_id in done.elements()]


def work_off(store: Store, queue: str = "q") -> Counter[str]:
    done: Counter[str] = Counter()
    while deliveries := claim(store, 10, queue):
        assert all(acknowledge(store, deliveries))
        done.update(delivery.id for delivery in deliveries)
    return done


@contextmanager
def lock_rows(server: PostgresServer, url: str, table: str) -> Iterator[psycopg.Connection[tuple[object, ...]]]:
    """Lock all rows of a table from another session."""
    schema = url.rpartition("search_path%3D")[2]
    with psycopg.connect(server.dsn(), options=f"-c search_path={schema}") as blocker:
        blocker.execute(f"SELECT 1 FROM {table} FOR UPDATE")
        yield blocker
