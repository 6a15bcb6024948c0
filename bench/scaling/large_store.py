"""Measure the same calls in a large store, and in a store with ten queues and few tasks.

The large store has as many finished as waiting tasks, in 10,000 queues, one for each customer. A worker subscribes to
2,000 queues, which either hold ten tasks in all or all have work. In the small store, the worker subscribes to all ten
queues. Finally, an operator and a worker each empty a queue.

python -m bench.scaling.large_store [STORE…] [TASKS]
"""

import re
import statistics
from collections.abc import Callable, Iterator
from itertools import cycle, islice

from bench.support.common import acknowledge, alternate, claim, duration, fill, message, report, seconds, work_off
from bench.support.stores import NAMES, SQL, each_store, new_url, server_of, settle_down
from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Maintain, Store, Wait
from taskmq._stores.registry import open_store
from taskmq.control import QueueControl
from tests.support.sql_fill import SqliteFile, fill_queues

FEW, MANY = 10, 10_000
"""The number of queues in the two stores."""
SMALL = 1000
"""The number of tasks in the small store."""
ROUNDS, CALLS, BATCH = 15, 15, 10
PURGED = 1000


class Side:
    """A store with this many queues, of which a fifth are idle and the others have waiting tasks."""

    def __init__(self, store: str, queues: int, tasks: int) -> None:
        url = new_url(store)
        if store == "sqlite":  # measure the CPU, not the disk
            url += "?synchronous=off"
        subscribed = max(FEW, queues // 5)
        tasks_per_queue = max(1, tasks // queues)
        sizes = {
            "idle": (subscribed, 0),
            "busy": (subscribed, tasks_per_queue),
            "other": (max(0, queues - 2 * subscribed), tasks_per_queue),
        }
        if store == "sqlite" or store in SQL:
            server = SqliteFile(url[len("sqlite:///") :].partition("?")[0]) if store == "sqlite" else server_of(store)
            database_name = re.findall(r"bench\d+", url)[-1]
            names = {
                kind: fill_queues(server, database_name, kind, count, waiting, tasks_per_queue)
                for kind, (count, waiting) in sizes.items()
            }
            self.store = open_store(url)
        else:
            self.store = open_store(url)
            names = {kind: [f"{kind}{i}" for i in range(count)] for kind, (count, _) in sizes.items()}
            self._enqueue(names["idle"], len(names["idle"]) * tasks_per_queue, ended=True)
            self._enqueue(names["busy"] + names["other"], tasks, ended=True)
            self._enqueue(names["busy"] + names["other"], tasks)
        self.idle, self.busy = names["idle"], names["busy"]
        self.store.maintain(Maintain())

    def _enqueue(self, queues: list[str], tasks: int, *, ended: bool = False) -> None:
        """Enqueue this many tasks, evenly spread over these queues."""
        for at in range(0, len(queues), 100):
            queue_group = queues[at : at + 100]
            count = tasks * len(queue_group) // len(queues)
            fill(self.store, count, lambda i, queue_group=queue_group: message(queue_group[i % len(queue_group)]))  # type: ignore[misc]
            if ended:
                work_off(self.store, count, 1000, *queue_group)


def _calls(side: Side) -> dict[str, Callable[[], Iterator[float]]]:
    """Return the measurements, each of which returns the seconds of single calls."""
    store, queues = side.store, cycle(side.idle)

    def enqueue(count: int) -> Iterator[float]:
        while True:
            yield seconds(lambda: fill(store, count, lambda _: message("one")))

    def claims(names: list[str]) -> Iterator[float]:
        params = Claim(queues=names, limit=BATCH, worker="w", runs=False)
        while True:
            if names is not side.busy:
                fill(store, BATCH, lambda _: message(next(queues) if len(names) > 1 else "one"))
            deliveries: list[Delivery] = []
            took = seconds(lambda deliveries=deliveries: deliveries.extend(store.claim(params).deliveries))  # type: ignore[misc]
            assert len(deliveries) == BATCH, f"claimed {len(deliveries)}"
            acknowledge(store, deliveries)  # before the round may end: idle queues have no running tasks
            if names is side.busy:
                fill(store, BATCH, lambda i, deliveries=deliveries: message(deliveries[i].queue))  # type: ignore[misc]
            yield took

    def ack() -> Iterator[float]:
        while True:
            fill(store, BATCH, lambda _: message("one"))
            for delivery in claim(store, BATCH, "one"):
                yield seconds(lambda delivery=delivery: acknowledge(store, [delivery]))  # type: ignore[misc]

    def cancel() -> Iterator[float]:
        while True:
            task = message("one")
            fill(store, 1, lambda _, task=task: task)  # type: ignore[misc]
            yield seconds(lambda task=task: store.cancel([task.id]))  # type: ignore[misc]

    def poll_idle_queues() -> Iterator[float]:
        while True:
            yield seconds(lambda: store.wait(Wait(queues=side.idle, timeout=0)))

    def maintain() -> Iterator[float]:
        while True:
            yield seconds(lambda: store.maintain(Maintain()))

    return {
        "publish one": lambda: enqueue(1),
        "publish a hundred": lambda: enqueue(100),
        "claim ten from one queue": lambda: claims(["one"]),
        "claim ten from 2,000 queues, all others idle": lambda: claims(side.idle),
        "claim ten from 2,000 queues that all have work": lambda: claims(side.busy),
        "look whether 2,000 idle queues have work": poll_idle_queues,
        "ack one": ack,
        "cancel one": cancel,
        "maintain, with nothing to do": maintain,
    }


def measure(store: str, tasks: int) -> None:
    """Measure all calls on both stores, and a purge while a worker runs on the large one."""
    sides = Side(store, FEW, min(SMALL, tasks)), Side(store, min(MANY, 10 * tasks), tasks)
    settle_down(store)
    small, large = (_calls(side) for side in sides)
    for label in small:
        base, full = alternate([lambda: _median(small[label]()), lambda: _median(large[label]())], ROUNDS)
        report(f"{label}, relative to a small store", NAMES[store], full, duration, full.over(base))
        for side in sides:
            QueueControl(side.store, "one").purge()
    run, purged = alternate([lambda: _run(sides[1].store), lambda: _purge(sides[1].store)], 3)
    report("purge a task, relative to running it", NAMES[store], purged, duration, purged.over(run))


def _median(calls: Iterator[float]) -> float:
    return statistics.median(islice(calls, CALLS))


def _run(store: Store) -> float:
    fill(store, PURGED, lambda _: message("purged"))
    return 1 / work_off(store, PURGED, 100, "purged")


def _purge(store: Store) -> float:
    fill(store, PURGED, lambda _: message("purged"))
    return seconds(lambda: QueueControl(store, "purged").purge()) / PURGED


if __name__ == "__main__":
    each_store(measure, 1_000_000)
