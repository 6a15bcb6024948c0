"""Random programs that keep a store busy, and open it again as commands and restarted processes do.

Hypothesis enables only some of the rules of ``StoreMachine`` in each program, so most of its programs have no task.
"""

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from tempfile import mkdtemp
from typing import Any

import msgspec
from hypothesis import strategies as st
from hypothesis.stateful import initialize, invariant

from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Claimed, QueueStats
from taskmq.outcome import Ack, Outcome
from taskmq.state import TaskInfo
from tests.stores.factories import STORES
from tests.stores.machine import CUSTOMER_CHANGES, ODDITIES, QUEUES, StoreMachine, configs, contents, outcomes
from tests.support.recount import find_miscounts


class BusyMachine(StoreMachine):
    """Enqueues, claims, settles or sets a plan after each rule. Every second rule uses a newly opened store."""

    has_gaps: bool
    """Whether the store also draws values of ``seq`` for other purposes, so that only their order can be compared."""
    counts: Counter[str]
    open_in: Callable[[Any, Path], Any]
    parent_folder: Path

    def __init__(self) -> None:
        folder = Path(mkdtemp(dir=self.parent_folder))
        type(self).open_store = staticmethod(lambda clock: self.open_in(clock, folder))
        super().__init__()
        self.first_store = self.store

    @initialize(
        settings=st.fixed_dictionaries(dict.fromkeys(QUEUES, configs)),
        tasks=st.tuples(*[contents] * 8),
        ends=st.tuples(*[outcomes] * 4),
        random=st.randoms(use_true_random=True),
    )
    def configure(
        self,
        settings: dict[str, QueueConfig],
        tasks: tuple[dict[str, Any], ...],
        ends: tuple[Outcome, ...],
        random: Random,
    ) -> None:
        """Choose the traffic. One queue shares time, and a third of the tasks are in the orders of customers."""
        self.random = random
        timed_queue = self.random.choice(QUEUES)
        settings = settings | {timed_queue: replace(settings[timed_queue], share="time")}
        if self.random.random() < 0.5:  # the queues are created afterwards, and inherit these settings
            self._change_customer("q", self.random.choice(CUSTOMER_CHANGES))
        super().configure(settings, plain=self.random.random() < 1 / 3)
        simple_task = tasks[0] | dict.fromkeys(ODDITIES) | {"odd": True}
        ordered_tasks = [
            simple_task | {"queue": queue, "code": f"!{code}", "customer": self.random.choice("pq")}
            for queue, code in zip((timed_queue, timed_queue, *self.random.sample(QUEUES, 2)), "xyzx", strict=True)
        ]
        self.tasks, self.ends = [*tasks, *ordered_tasks], [*ends, Ack(), Ack()]

    @invariant()
    def add_traffic(self) -> None:
        random = self.random
        (action,) = random.choices(["enqueue", "claim", "settle", "plan"], [6, 5, 4, 1])
        if action == "enqueue":
            self.enqueue(random.choices(self.tasks, k=random.randint(1, 3)))
        elif action == "claim":
            self.claim(list(QUEUES), random.randint(1, 4), "w1", None, True, ())
        elif action == "settle":
            self.settle([(-age, random.choice(self.ends)) for age in (3, 2, 1)])
        else:  # the customer "idle" never has a task
            self.change_partition(random.choice(QUEUES), random.choice(["p", "idle"]), 2, random.choice([None, 2]))

    @invariant()
    def recount_partitions(self) -> None:
        assert find_miscounts(self.store) == []

    @invariant()
    def switch_store(self) -> None:
        if self.store is self.first_store:
            self.store = self.open_store(self.clock)
        else:
            self.store.close()
            self.store = self.first_store

    @invariant()
    def sequences_agree(self) -> None:
        if self.has_gaps:
            self.both(lambda store: [task.id for task in sorted(filter(None, store.get(self.ids)), key=_seq)])

    @invariant()
    def queues_agree(self) -> None:
        self.both(lambda store: [_without_estimates(stats) for stats in store.stats()])
        self.both(lambda store: store.limits())
        for queue in QUEUES:
            self.both(partial(self._partitions, queue=queue))

    def _seen(self, task: TaskInfo) -> TaskInfo:
        return msgspec.structs.replace(task, seq=0) if self.has_gaps else super()._seen(task)

    def _compare_claims(self, queues: list[str], expected: Claimed, actual: Claimed) -> None:
        """A store may ask for a claim that finds nothing (model.md §5)."""
        super()._compare_claims(queues, msgspec.structs.replace(expected, more=expected.more or actual.more), actual)
        self.counts["starts"] += len(actual.deliveries)
        self.counts["starts in orders of customers"] += sum(bool(task._order_customer) for task in actual.deliveries)

    def teardown(self) -> None:
        self.first_store.close()
        super().teardown()


def _without_estimates(stats: QueueStats) -> QueueStats:
    """Remove the ages of a queue with partitions, which stores may read from different heads (model.md §6)."""
    return replace(stats, oldest_ready_age=None, oldest={}) if stats.partitions else stats


def _seq(task: TaskInfo) -> int:
    return task.seq


def busy_machine(store_name: str, folder: Path) -> type[BusyMachine]:
    """Return a state machine for this store. Its ``counts`` say how much work its programs have done."""
    attributes = {"open_in": staticmethod(STORES[store_name]), "parent_folder": folder, "counts": Counter()}
    attributes |= {"apart": "cluster" in store_name, "has_gaps": store_name == "mariadb"}
    return type("BusyPrograms", (BusyMachine,), attributes)
