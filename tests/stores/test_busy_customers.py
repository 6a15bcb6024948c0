"""Stores match the memory store on long programs in which a few customers always compete.

The programs of test_random_programs.py are too short for accounts, instalments and rates to decide many claims.
"""

import os
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from random import Random

import pytest

from taskmq import App, Limit, Partition, QueueConfig, Rate
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq.control import PartitionControl
from taskmq.outcome import Ack, Retry
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES

SECOND = 1_000_000
SEEDS = range(int(os.environ.get("TASKMQ_EXAMPLES", 2)))
CUSTOMERS = [None, "a", "b", Partition("c", 3), Partition("d", max_running=2), Partition("d", 2, rate="5/m")]
LIMITS = [None, None, Limit("slots", 2), Limit("rated", 2, rate="2/s")]
RATES = [None, "3/m", "8/m", "1/s", Rate(count=1, per=4, burst=1)]
SETTINGS = {
    "share": ["time", "time", "time", "starts", None],
    "order": ["strict", "aging"],
    "rate": [None, None, "30/m", Rate(count=2, per=3, burst=3)],
    "partition_max_running": [None, 1, 3],
    "partition_rate": RATES,
}


class Program:
    def __init__(self, stores: list[Store], clock: FakeClock, seed: int) -> None:
        self.stores, self.clock, self.random = stores, clock, Random(seed)
        self.task, self.running = App("memory://").ref("job").using(queue="q"), []
        self.config = QueueConfig(share="time", order=SETTINGS["order"][seed % 2])
        self.configure()

    def configure(self) -> None:
        name = self.random.choice(list(SETTINGS))
        self.config = replace(self.config, **{name: self.random.choice(SETTINGS[name])})
        for store in self.stores:
            store.configure_queues({"q": self.config}, overwrite=True)

    def override(self) -> None:
        code, rate, is_reset = self.random.choice("bd"), self.random.choice(RATES), self.random.random() < 0.4
        for control in (PartitionControl(store, "q", code) for store in self.stores):
            control.reset() if is_reset else control.configure(rate=rate)

    def enqueue(self) -> None:
        choice = self.random.choice
        task = self.task.using(partition=choice(CUSTOMERS), limit=choice(LIMITS), priority=choice([0, 0, 0, 5]))
        if self.random.random() < 0.2:
            task = task.using(ordered_by=choice("xyz"))
        messages = [task.message() for _ in range(choice([1, 1, 3]))]
        for store in self.stores:
            store.enqueue(Enqueue(messages=messages))

    def claim(self) -> None:
        params = Claim(queues=["q"], limit=self.random.randint(1, 2), worker="w", lease=300 * SECOND, runs=False)
        expected, actual = (store.claim(params).deliveries for store in self.stores)
        assert [delivery.id for delivery in actual] == [delivery.id for delivery in expected]
        self.running += zip(expected, actual, strict=True)

    def settle(self) -> None:
        deliveries = self.running.pop(self.random.randrange(len(self.running))) if self.running else ()
        outcome = self.random.choice([Ack()] * 8 + [Retry(0), Retry(SECOND)])
        duration = self.random.choice([0, 20_000, SECOND, 90 * SECOND])
        for store, delivery in zip(self.stores, deliveries, strict=False):
            store.settle(Settle(items=[Settlement(delivery, outcome, 0, ran_for=duration)]))

    def advance(self) -> None:
        self.clock.advance(self.random.choice([0.25, 1, 1, 5, 5, 70]))

    def compare_partitions(self) -> None:
        self.claim()
        expected, actual = (
            [
                (info.code, info.max_running, info.rate, info.blocked_until, info._declared, info._excess_time)
                for info in store.partitions("q")
            ]
            for store in self.stores
        )
        assert actual == expected


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("name", ["sqlite", "redis", "redis-cluster", "postgresql", "mariadb"])
def test_store_matches_memory_store(name: str, seed: int, tmp_path: Path) -> None:
    clock = FakeClock()
    with closing(STORES["memory"](clock, tmp_path)) as model, closing(STORES[name](clock, tmp_path)) as store:
        program = Program([model, store], clock, seed)
        weights = {
            "enqueue": 20,
            "claim": 20,
            "settle": 35,
            "advance": 10,
            "compare_partitions": 3,
            "configure": 4,
            "override": 2,
        }
        for step in program.random.choices(list(weights), list(weights.values()), k=400):
            getattr(program, step)()
