"""Compare two stores on random programs of enqueues, claims and successes in partitions.

The programs in tests/stores/machine.py use all operations, so a queue rarely stays in a simple state. Here it does,
which checks the stores' fast paths against the claim rule.
"""

from datetime import datetime, timedelta, timezone
from random import Random

from taskmq._model.cost import RunCost
from taskmq._model.durations import Moment
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Budget, Limit, Partition, QueueConfig, Rate
from taskmq._stores.base import Claim, Enqueue, Extend, Renewal, Settle, Settlement, Store
from taskmq.outcome import Ack, Dead, Defer, Outcome, Retry, Yield
from taskmq.state import Progress
from taskmq.testing.clock import FakeClock

SECOND = 1_000_000
LEASE = 100 * SECOND
RATES: list[Rate | None] = [Rate(count=3, per=1, burst=2), Rate.window(4, 2), Rate.window(100, 60)]
SINCE = datetime(2024, 1, 31, tzinfo=timezone(timedelta(hours=-5)))
BUDGETS = [Budget(10, 2), Budget(40, 5), Budget(100, 86_400), Budget(60, "month"), Budget(30, 3, SINCE)]
COSTS = [None, None, RunCost.of(0), RunCost.of(2), RunCost.of(25), RunCost(1, 1, 9, 1, -1)]
Pair = tuple[Delivery, Delivery]


class Program:
    """One random program."""

    delay: Moment | None = Moment(2 * SECOND, relative=True)

    def __init__(self, seed: int, model: Store, store: Store, clock: FakeClock) -> None:
        self.random = random = Random(seed)
        self.both = (model, store)
        self.clock = clock
        self.queues = ["a", "b"][: random.choice([1, 1, 2])]
        self.codes = random.choice([2, 4, 8, 30])
        self.kinds = random.choice(["!", "p", "!p", "!p-", "!-", "p--"])
        self.weights: list[int | None] = random.choice([[None], [None], [None, None, 2, 3]])
        self.priorities = random.choice([[0], [0, 0, 5], [0, 1, 2, 9]])
        self.handlers = random.choice([1, 1, 2])
        self.retentions = random.choice([[None], [None, None, 60 * SECOND, 0]])
        self.takes_runs = True
        self.held: list[Pair] = []
        self.rare = [self.start, self.cancel, self.pause]
        """What one step in twenty is."""
        config = {
            queue: QueueConfig(
                weight=random.choice([1, 1, 3]),
                order=random.choice(["strict", "strict", "strict", "aging"]),
                max_running=random.choice([None, None, 7]),
            )
            for queue in self.queues
        }
        for store in self.both:
            store.configure_queues(config)

    def run(self, steps: int) -> None:
        """Run the given number of steps, then drain the queue. Raise AssertionError at the first difference."""
        for _ in range(steps):
            often = [self.enqueue, self.claim, self.settle, self.wait, self.do_something_rare]
            self.random.choices(often, [30, 32, 28, 10, 5])[0]()
            self.compare()
        while True:
            self.exchange([], self.queues, 3)
            if not self.held:
                return self.compare()
            self.end(self.held, [Ack()] * len(self.held))
            self.held = []
            self.clock.advance(5)

    def compare(self) -> None:
        """Compare the state that the operations' results do not show. Raise AssertionError on a difference."""
        for queue in self.queues:
            assert self.both[0].partitions(queue) == self.both[1].partitions(queue)
            assert self.both[0].stats([queue]) == self.both[1].stats([queue])

    def enqueue(self) -> None:
        random, kind = self.random, self.random.choice(self.kinds)
        queue, handler = random.choice(self.queues), f"h{random.randrange(self.handlers)}"
        messages = []
        for _ in range(random.choice([1, 1, 2, 5, 12])):
            form = random.choice(self.kinds) if random.random() < 0.2 else kind
            code = f"{'!' if form == '!' else ''}c{random.randrange(self.codes)}"
            messages.append(
                Message(
                    id=new_id(),
                    queue=queue,
                    handler=handler,
                    body=encode(Envelope()),
                    priority=random.choice(self.priorities),
                    partition=None if form == "-" else Partition(code, weight=random.choice(self.weights)),
                    retention=random.choice(self.retentions),
                    failed_retention=random.choice(self.retentions),
                    max_attempts=random.choice([3, 3, 3, 7]),
                    tags=random.choice([(), (), ("t",)]),
                    run_after=self.delay if random.random() < 0.02 else None,
                )
            )
        for store in self.both:
            store.enqueue(Enqueue(messages=messages))

    def claim(self) -> None:
        random, ends = self.random, []
        if random.random() < 0.5:
            n = random.choice([1, 3])
            ends, self.held = self.held[:n], self.held[n:]
        queues = random.sample(self.queues, random.randint(1, len(self.queues)))
        self.exchange(ends, queues, random.choice([1, 1, 2, 3, 5, 10, 20]))

    def exchange(self, ends: list[Pair], queues: list[str], n: int) -> None:
        answers = []
        for store, settle in zip(self.both, self.settlements(ends, [Ack(b"1")] * len(ends), 5), strict=True):
            claim = Claim(queues=queues, limit=n, worker="w", lease=LEASE, runs=self.takes_runs)
            answers.append(store.settle_and_claim(settle, claim))
        (accepted, reserved), (told_too, taken_too) = answers
        assert accepted == told_too
        assert list(map(_seen, reserved.deliveries)) == list(map(_seen, taken_too.deliveries))
        self.held += zip(reserved.deliveries, taken_too.deliveries, strict=True)

    def settle(self) -> None:
        random = self.random
        if random.random() < 0.2:
            random.shuffle(self.held)
        n = random.choice([1, 2, 5, 20])
        pairs, self.held = self.held[:n], self.held[n:]
        rare: list[Outcome] = [Retry(delay=0), Retry(delay=3 * SECOND), Yield()]
        self.end(pairs, [random.choice(rare) if random.random() < 0.02 else Ack(b"1") for _ in pairs])

    def end(self, pairs: list[Pair], outcomes: list[Outcome]) -> None:
        first, second = self.settlements(pairs, outcomes, None)
        assert self.both[0].settle(first) == self.both[1].settle(second)

    def settlements(self, pairs: list[Pair], outcomes: list[Outcome], started_ago: int | None) -> list[Settle]:
        """Return the settle for each store."""
        ends = list(zip(pairs, outcomes, strict=True))
        return [Settle(items=[Settlement(pair[side], end, started_ago) for pair, end in ends]) for side in (0, 1)]

    def do_something_rare(self) -> None:
        self.random.choice(self.rare)()

    def start(self) -> None:
        """A worker says that it has started a task, and how far it is."""
        if self.held:
            pair = self.random.choice(self.held)
            answers = [
                store.extend(Extend(items=[Renewal(pair[side], started=True, progress=Progress(done=1, total=2))]))
                for side, store in enumerate(self.both)
            ]
            assert answers[0] == answers[1]

    def cancel(self) -> None:
        """A running task is asked to stop; it may succeed all the same."""
        if self.held:
            task_id = self.random.choice(self.held)[0].id
            assert self.both[0].cancel([task_id]) == self.both[1].cancel([task_id])

    def pause(self) -> None:
        queue, code = self.random.choice(self.queues), f"{self.random.choice(['!', ''])}c0"
        for paused in (True, False)[: self.random.choice([1, 2])]:
            for store in self.both:
                store.pause_partition(queue, code, paused)
            self.exchange([], self.queues, 2)
        for store in self.both:
            store.pause_partition(queue, code, False)

    def wait(self) -> None:
        long = self.random.random() < 0.1 and len(self.held) < 20  # more leases than one call takes back
        self.clock.advance(130 if long else self.random.choice([0.001, 0.5, 2]))


class CustomerProgram(Program):
    """A program whose tasks are mostly in the orders of customers, with plans, rates and shares of time."""

    def __init__(self, seed: int, model: Store, store: Store, clock: FakeClock) -> None:
        super().__init__(seed, model, store, clock)
        random = self.random
        self.kinds = random.choice(["c", "c", "cccp", "cc!p-", "c-"])
        self.customers = random.choice([1, 2, 4, 12])
        self.maximums: list[int | None] = random.choice([[None], [None], [None, None, 1, 3]])
        self.rates: list[Rate | None] = random.choice([[None]] * 5 + [[None, *RATES]])
        self.takes_runs = random.choice([True, False])
        self.rare += [self.override]
        self.slots = random.choice([[0], [2], [3], [9], [0, 4], [2, 5]])
        for queue in self.queues:
            config = QueueConfig(
                weight=random.choice([1, 1, 3]),
                max_running=random.choice([None, None, None, 7]),
                share=random.choice(["time", "time", "starts", None]),
                partition_max_running=random.choice([None, 1, 2, 5]),
                partition_rate=random.choice([None] * 6 + RATES),
                rate=random.choice([None] * 15 + RATES),
            )
            for side in self.both:
                side.configure_queues({queue: config}, overwrite=True)

    def enqueue(self) -> None:
        random, kind, priority = self.random, self.random.choice(self.kinds), self.random.choice(self.priorities)
        queue, handler = random.choice(self.queues), f"h{random.randrange(self.handlers)}"
        messages, slots = [], random.choice(self.slots)
        for _ in range(random.choice([1, 1, 2, 5, 12])):
            form, number = random.choice(self.kinds) if random.random() < 0.1 else kind, random.randrange(self.codes)
            code = f"c{(random.randrange(12) if random.random() < 0.05 else number) % self.customers}"
            settings = random.choice(self.weights), random.choice(self.maximums)
            customer = Partition(code, *settings, rate=random.choice(self.rates))
            order = Partition(f"!c{number}" if form == "c" or random.random() < 0.1 else f"!o{number}")
            messages.append(
                Message(
                    id=new_id(),
                    queue=queue,
                    handler=handler,
                    body=encode(Envelope()),
                    limit=Limit(code if random.random() < 0.9 else "shared", slots) if slots else None,
                    priority=random.choice(self.priorities) if random.random() < 0.05 else priority,
                    partition={"-": None, "p": customer}.get(form, order),
                    customer=customer if form == "c" else None,
                    retention=random.choice(self.retentions) or None,
                    max_attempts=random.choice([3, 3, 3, 7]),
                    tags=random.choice([(), (), ("t",)]),
                    run_after=self.delay if random.random() < 0.01 else None,
                )
            )
        for store in self.both:
            store.enqueue(Enqueue(messages=messages))

    def claim(self) -> None:
        """Claim once, or run a worker that settles its oldest tasks with each of several claims."""
        if self.random.random() < 0.5:
            super().claim()
            return
        slots = self.random.choice([1, 2, 8])
        for _ in range(3):
            ends, self.held = self.held[:slots], self.held[slots:]
            self.exchange(ends, self.queues, slots)

    def settlements(self, pairs: list[Pair], outcomes: list[Outcome], started_ago: int | None) -> list[Settle]:
        durations = [self.random.choice([None, 300, 20_000, 3 * SECOND]) for _ in pairs]
        return [
            Settle(
                items=[
                    Settlement(pair[side], outcome, started_ago, ran_for=duration)
                    for pair, outcome, duration in zip(pairs, outcomes, durations, strict=True)
                ]
            )
            for side in (0, 1)
        ]

    def override(self) -> None:
        """Give a customer its own settings, as an operator does."""
        queue, code = self.random.choice(self.queues), f"c{self.random.randrange(self.customers)}"
        weight, max_running = self.random.choice([None, 3]), self.random.choice([None, 2, 4])
        for store in self.both:
            store.change_partition(queue, code, weight, max_running)


class BudgetProgram(CustomerProgram):
    """A program whose customers have budgets and rates, and whose tasks report costs, fail and are deferred."""

    def __init__(self, seed: int, model: Store, store: Store, clock: FakeClock) -> None:
        super().__init__(seed, model, store, clock)
        self.kinds, self.customers = self.random.choice(["p", "cp", "ccp-"]), self.random.choice([1, 2, 4])
        self.provider_budget = self.random.choice([Budget(50, 2), Budget(10_000, 60)])
        self.rare = [self.cancel, self.pause, self.override, self.override, self.change_plan, self.reset, self.forget]
        self.rare += [self.add_credit, self.add_credit]
        self.change_plan()

    def enqueue(self) -> None:
        random, messages = self.random, []
        for _ in range(random.choice([1, 2, 5])):
            form, customer = random.choice(self.kinds), Partition(f"c{random.randrange(self.customers)}")
            cost = random.choice([None, 0, 1, 4, 4, 30])
            messages.append(
                Message(
                    id=new_id(),
                    queue=random.choice(self.queues),
                    handler="h0",
                    body=encode(Envelope()),
                    limit=None if cost is None else Limit("provider", budget=self.provider_budget, cost=cost),
                    priority=0 if form == "c" else random.choice(self.priorities),
                    partition={"-": None, "p": customer}.get(form, Partition(f"!{customer.code}{random.randrange(2)}")),
                    customer=customer if form == "c" else None,
                )
            )
        for store in self.both:
            store.enqueue(Enqueue(messages=messages))

    def settle(self) -> None:
        pairs, self.held = self.held[:3], self.held[3:]
        outcomes: list[Outcome] = [Ack(), Ack(), Retry(delay=0), Retry(delay=SECOND), Yield(), Dead(reason="permanent")]
        for pair in pairs:
            pair[0]._is_uncalled = pair[1]._is_uncalled = self.random.random() < 0.1
        outcomes += [Defer(0), Defer(SECOND), Defer(2 * SECOND, partition=True)]
        self.end(pairs, [self.random.choice(outcomes) for _ in pairs])

    def settlements(self, pairs: list[Pair], outcomes: list[Outcome], started_ago: int | None) -> list[Settle]:
        items = [(*item, self.random.choice(COSTS)) for item in zip(pairs, outcomes, strict=True)]
        return [
            Settle(items=[Settlement(pair[side], outcome, started_ago, cost) for pair, outcome, cost in items])
            for side in (0, 1)
        ]

    def do_something_rare(self) -> None:
        for _ in range(3):
            super().do_something_rare()
            self.compare()

    def change_plan(self) -> None:
        for queue in self.queues:
            plan = {"partition_budget": self.random.choice([None, *BUDGETS])}
            plan["partition_rate"] = self.random.choice([None, None, *RATES])
            for store in self.both:
                store.change_queue(queue, plan)

    def override(self) -> None:
        (queue, code), budget = self._customer(), self.random.choice([0, *BUDGETS])
        for store in self.both:
            store.change_partition(queue, code, None, None, Partition(code), None, budget)

    def reset(self) -> None:
        customer = self._customer()
        assert self.both[0].reset_partition(*customer) == self.both[1].reset_partition(*customer)

    def add_credit(self) -> None:
        credit = *self._customer(), self.random.choice([-20, 5, 60]), f"payment {self.random.randrange(6)}"
        assert self.both[0].add_credit(*credit) == self.both[1].add_credit(*credit)

    def forget(self) -> None:
        customer = self._customer()
        for store in self.both:
            store.forget_usage(*customer)

    def _customer(self) -> tuple[str, str]:
        return self.random.choice(self.queues), f"c{self.random.randrange(self.customers)}"


def _seen(delivery: Delivery) -> tuple[object, ...]:
    return delivery.id, delivery.queue, delivery.attempt, delivery.epoch, delivery.lease_until
