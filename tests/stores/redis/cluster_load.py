"""Producers and claimers that record their results while the servers change."""

import threading
import time
from collections import Counter
from collections.abc import Callable
from itertools import takewhile
from typing import Any

from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Partition
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from taskmq.outcome import Ack
from tests.support.redis_cluster import Node, RedisCluster, wait_until

QUEUES = tuple(f"q{number}" for number in range(12))
LEASE = 3_000_000
TIMEOUT = 60.0
PAUSE = 0.05
"""Seconds after a failure, as a worker pauses: the servers need the processor to agree on who takes over."""


class Log:
    """What happened to every task."""

    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.enqueued: dict[str, str] = {}
        self.unsure: set[str] = set()
        self.starts: dict[str, list[str]] = {queue: [] for queue in QUEUES}
        self.acked: Counter[str] = Counter()
        self.excused: set[str] = set()
        """Tasks affected by an operation with an unknown outcome, which may start twice."""

    def first_starts(self, queue: str) -> list[str]:
        return list(dict.fromkeys(self.starts[queue]))


class Crew:
    """Producers and claimers, each with a separate store, that run until ``end`` or ``close``."""

    def __init__(self, url: str, claimers: int = 4) -> None:
        self.log = Log()
        self.url = url
        self.stores: list[Any] = []
        self.errors: list[BaseException] = []
        self._stopping = threading.Event()
        self._drained = threading.Event()
        work: list[Callable[[Store], None]] = [self._enqueue, *[self._claim] * claimers]
        self._threads = [threading.Thread(target=self._run, args=(operation,)) for operation in work]
        for thread in self._threads:
            thread.start()

    def _run(self, operation: Callable[[Store], None]) -> None:
        store = open_store(self.url)
        self.stores.append(store)
        try:
            operation(store)
        except BaseException as error:
            self.errors.append(error)
        finally:
            store.close()

    def _enqueue(self, store: Store) -> None:
        while not self._stopping.wait(0.002):
            for queue in takewhile(lambda _: not self._stopping.is_set(), QUEUES):
                message = Message(
                    id=new_id(), queue=queue, handler="h", body=encode(Envelope()), partition=Partition("!p")
                )
                with self.log.mutex:
                    self.log.unsure.add(message.id)
                try:
                    store.enqueue(Enqueue(messages=[message]))
                except TransportUnavailable, OutcomeUnknown:
                    continue  # never sent on: the next one of this partition comes after it, if it is there
                with self.log.mutex:
                    self.log.unsure.discard(message.id)
                    self.log.enqueued[message.id] = queue

    def _claim(self, store: Store) -> None:
        while not self._drained.is_set():
            try:
                deliveries = store.claim(Claim(queues=QUEUES, limit=6, worker="w", lease=LEASE)).deliveries
            except TransportUnavailable, OutcomeUnknown:
                self._drained.wait(PAUSE)
                continue
            with self.log.mutex:
                for delivery in deliveries:
                    self.log.starts[delivery.queue].append(delivery.id)
            for delivery in deliveries:
                self._settle(store, delivery)

    def _settle(self, store: Store, delivery: Delivery) -> None:
        end = time.monotonic() + LEASE / 1e6
        while time.monotonic() < end:
            try:
                (settled,) = store.settle(Settle(items=[Settlement(delivery, Ack(), 0)]))
            except TransportUnavailable, OutcomeUnknown:
                with self.log.mutex:
                    self.log.excused.add(delivery.id)
                self._drained.wait(PAUSE)
                continue
            with self.log.mutex:
                if settled:
                    self.log.acked[delivery.id] += 1
                else:
                    self.log.excused.add(delivery.id)
            return

    def seen(self) -> Counter[str]:
        """Return the number of cluster redirects, by error code."""
        return sum((store._cluster.redirections for store in self.stores), Counter())

    def progress(self) -> int:
        """How many tasks were settled so far."""
        return self.log.acked.total()

    def makes_progress(self, count: int = 50) -> None:
        """Wait until ``count`` more tasks are settled."""
        goal = self.progress() + count
        wait_until(lambda: self.progress() >= goal or self.errors, "work did not resume", TIMEOUT)
        assert self.errors == []

    def end(self) -> Log:
        """Enqueue no more, wait until all is done, and stop."""
        self._stopping.set()
        self._threads[0].join(TIMEOUT)
        store = open_store(self.url)

        def empty() -> bool:
            return bool(self.errors) or not any(stats.ready or stats.running for stats in store.stats())

        try:
            wait_until(empty, "the queues do not get empty", TIMEOUT)
        finally:
            self.close()
            store.close()
        assert self.errors == []
        return self.log

    def close(self) -> None:
        """Stop, whatever is left."""
        self._stopping.set()
        self._drained.set()
        for thread in self._threads:
            thread.join(TIMEOUT)


def nothing_is_wrong(log: Log) -> None:
    """Each acknowledged enqueue was done, none was settled twice, none started twice without a reason, all in order."""
    assert [task_id for task_id in log.enqueued if not log.acked[task_id] and task_id not in log.excused] == []
    assert [task_id for task_id, times in log.acked.items() if times > 1] == []
    for queue in QUEUES:
        twice = [task_id for task_id, times in Counter(log.starts[queue]).items() if times > 1]
        assert set(twice) <= log.excused
        enqueued = [task_id for task_id, of in log.enqueued.items() if of == queue]
        firsts = [task_id for task_id in log.first_starts(queue) if task_id in log.enqueued]
        assert firsts == [task_id for task_id in enqueued if task_id in set(firsts)]


def replica_of(cluster: RedisCluster, master: Node) -> Node:
    for node in cluster.nodes:
        if node.process.poll() is None:
            replication = node.info("replication")
            if replication["role"] == "slave" and replication["master_port"] == master.port:
                return node
    raise LookupError(f"{master.port} has no replica")


def is_master(node: Node) -> bool:
    return bool(node.info("replication")["role"] == "master")


def rejoin(cluster: RedisCluster, node: Node) -> None:
    """A node that was killed comes back, as a replica."""
    node.start()
    wait_until(lambda: not is_master(node) and cluster.ready(), "the node does not come back", TIMEOUT)
