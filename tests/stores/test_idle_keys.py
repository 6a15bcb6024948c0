"""After any operations, a limit key starts all tasks that the remaining worker can run (model.md §10)."""

import uuid
from random import Random

import pytest

from taskmq import Limit, Partition, TaskState
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit

QUEUES = ("q", "r")
PARTITIONS = (None, "a", "b", "capped", "!d", "!order")
CUSTOMERS = {"!order": "a"}
LIMITS = (
    [Limit("k", 1)],
    [Limit("k", 2)],
    [Limit("k", 1), Limit("k", 2)],
    [Limit("k", 1), Limit("other", 1)],
    [Limit("k", 1, rate="5/m")],
    [Limit("k", 2, budget="10/m", cost=cost) for cost in (2, 7)],
)
OLD_WORKER = {"without": [("new", "")]}
WAITING_STATES = (TaskState.QUEUED, TaskState.RETRYING)
LEASE = 36_000
POLL_SECONDS = 10
MAX_IDLE_SECONDS = 80
"""The lifetime of a turn or the period of a budget, followed by the room that is left for another queue."""


class Program:
    """Random operations during a deployment, after which only a worker without the handler ``new`` remains."""

    def __init__(self, kit, seed):
        self.kit, self.random = kit, Random(seed)
        self.limits = self.random.choice(LIMITS)
        self.queues = QUEUES[: self.random.choice((1, 1, 2))]
        self.tasks, self.running_names, self.claims = {}, [], []
        kit.configure(order=self.random.choice(("strict", "strict", "aging")))

    def claim_tasks(self, count, queues, **options):
        self.claims.append(self.kit.claim(count, *queues, lease=LEASE, runs=False, **options))
        return self.claims[-1]

    def enqueue(self, **options):
        name = f"t{len(self.tasks)}"
        location = {"queue": self.random.choice(self.queues), "partition": self.random.choice(PARTITIONS)}
        task = self.tasks[name] = {**location, "handler": "handler", **options}
        customer = CUSTOMERS.get(task["partition"])
        max_running = 1 if task["partition"] == "capped" else None
        self.kit.enqueue(name, **task, customer=customer and Partition(customer), most=max_running)

    def enqueue_limited(self):
        self.enqueue(limit=self.random.choice(self.limits), priority=self.random.choice((0, 0, 0, 1)))

    def enqueue_new(self):
        self.enqueue(handler="new", limit=self.random.choice((None, *self.limits)), priority=self.random.randrange(3))

    def claim(self):
        options = self.random.choice(({}, {}, OLD_WORKER, OLD_WORKER, {"handlers": [("new", "")]}))
        self.running_names += self.claim_tasks(
            self.random.choice((1, 1, 4)), [self.random.choice(self.queues)], **options
        )

    def claim_urgent(self):
        """Make a claim that gives the key's turns to tasks that it does not take."""
        self.enqueue(partition=None, priority=9)
        self.kit.ack(*self.claim_tasks(1, QUEUES))

    def settle(self):
        if self.running_names:
            name = self.running_names.pop(self.random.randrange(len(self.running_names)))
            self.random.choice((self.kit.ack, self.kit.ack, self.kit.hand_back, self.kit.retry))(name)

    def cancel(self):
        self.kit.cancel(self.random.choice(list(self.tasks)))

    def wait(self):
        self.kit.advance(self.random.choice((1, 40)))

    def run(self):
        for _ in range(6):
            self.enqueue_limited()
        self.running_names += self.claim_tasks(9, QUEUES)
        operations = [self.enqueue_limited, self.claim, self.cancel, self.wait]
        operations += [self.settle, self.claim_urgent, self.enqueue_new] * 2
        for operation in self.random.choices(operations, k=self.random.randrange(5, 20)):
            operation()
        self.kit.ack(*self.running_names)

    def drain(self):
        """Work off the tasks that the old worker can run, until it has been idle for longer than a turn lasts."""
        idle_seconds = 0
        while self.runnable_tasks() and idle_seconds <= MAX_IDLE_SECONDS:
            if names := self.claim_tasks(4, QUEUES, **OLD_WORKER):
                self.kit.ack(*names)
                idle_seconds = 0
            else:
                self.kit.advance(POLL_SECONDS)
                idle_seconds += POLL_SECONDS

    def runnable_tasks(self):
        """Return the waiting tasks that neither have the unknown handler nor share a partition with such a task."""
        states = self.kit.states(*self.tasks)
        tasks = [task for task, state in zip(self.tasks.values(), states, strict=True) if state in WAITING_STATES]
        hidden_flows = {flow_of(task) for task in tasks if task["handler"] == "new"}
        return [task for task in tasks if flow_of(task) not in hidden_flows]


def flow_of(task):
    """Identify the tasks that this one can hide: those of its customer or partition, or else those of its handler."""
    return task["queue"], CUSTOMERS.get(task["partition"]) or task["partition"] or task["handler"]


def run_program(store, seed, tmp_path):
    """Return the results of a program's claims, after checking that no task has starved."""
    folder = tmp_path / uuid.uuid4().hex
    folder.mkdir()
    with Kit(STORES[store], folder) as kit:
        program = Program(kit, seed)
        try:
            program.run()
            program.drain()
            assert program.runnable_tasks() == []
        except AssertionError as error:
            error.add_note(f"seed {seed} on {store}")
            raise
        return program.claims


def test_unknown_handler_starves_no_other_task_of_a_key(tmp_path):
    for seed in range(150):
        run_program("memory", seed, tmp_path)


@pytest.mark.parametrize(("store", "count"), [("redis", 20), ("postgresql", 4), ("mariadb", 2)])
def test_store_gives_the_same_turns_as_memory(store, count, tmp_path):
    for seed in range(count):
        assert run_program(store, seed, tmp_path) == run_program("memory", seed, tmp_path), f"seed {seed}"
