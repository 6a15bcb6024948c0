"""Check the claim pool's invariants with random programs against a model store."""

import random
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import pytest

from taskmq._server.claims.actions import Accepted, Cancelled, Empty, Error, Release, SendTasks, Start
from taskmq._server.claims.scheduler import ClaimPool

APPS, QUEUES, CONNS = 5, ("a", "b", "c"), 12


@dataclass
class World:
    """What really is in the store, and what the pool has been told."""

    pool: ClaimPool
    rng: random.Random
    now: float = 0.0
    tasks: Counter[tuple[str, str]] = field(default_factory=Counter)
    alive: dict[int, tuple[str, str, str, Any]] = field(default_factory=dict)
    flying: dict[int, int] = field(default_factory=dict)
    """Request → tasks that its statement took, at its start."""
    emptied: set[int] = field(default_factory=set)
    """Requests whose statement took the last task of their lane, and saw that."""
    woken: dict[tuple[str, str], int] = field(default_factory=dict)
    zeros: dict[Any, tuple[int, float]] = field(default_factory=dict)
    """Key → turn of the start, and end, of the last statement that found nothing."""
    begun: dict[int, int] = field(default_factory=dict)
    empty_claims: Counter[tuple[int, str]] = field(default_factory=Counter)
    """Second and connection → statements that were started and have not brought anything."""
    last: dict[str, tuple[int, int]] = field(default_factory=dict)
    """Connection → second and turn of its last start; the turn is -1 once that has brought something."""
    history: list[tuple[str, str]] = field(default_factory=list)
    dead: bool = False
    conns: int = CONNS
    pace: tuple[float, ...] = (0.001, 0.01, 0.1, 0.4)
    turn: int = 0
    """Counts events, because several may happen at one time."""

    def request(self) -> None:
        conn = f"c{self.rng.randrange(self.conns)}"
        app = f"app{self.rng.randrange(APPS)}" if self.rng.random() < 0.3 else f"app{int(conn[1:]) % APPS}"
        ns = f"{app}-{self.rng.randrange(2)}"
        queues = tuple(sorted(self.rng.sample(QUEUES, self.rng.choice([1, 1, 2]))))
        caps, rk = frozenset(self.rng.sample(["x", "y"], 1)), self.rng.random() < 0.2
        admission = self.pool.request(self.now, conn, app, ns, queues, caps, rk, 1)
        if isinstance(admission, Accepted):
            assert not self.dead
            assert conn not in {c for c, *_ in self.alive.values()}, "I1: one a connection"
            self.alive[admission.id] = (conn, app, ns, ((ns, queues), caps, rk))
        self.poll()

    def enqueue(self) -> None:
        ns, queue = f"app{self.rng.randrange(APPS)}-{self.rng.randrange(2)}", self.rng.choice(QUEUES)
        self.tasks[ns, queue] += 1
        self.turn += 1
        self.woken[ns, queue] = self.turn
        self.pool.wake(self.now, ns, queue)
        self.poll()

    def gone(self) -> None:
        conn = f"c{self.rng.randrange(self.conns)}"
        self.pool.remove_connection(self.now, conn)
        for request in [r for r, (c, *_) in self.alive.items() if c == conn]:
            del self.alive[request]
        self.poll()

    def land(self) -> None:
        if not self.flying:
            return
        request = self.rng.choice(sorted(self.flying))
        count = self.flying.pop(request)
        if self.rng.random() < 0.05:
            self.act(self.pool.fail(self.now, request, OSError()))
        else:
            emptied = request in self.emptied
            if request in self.alive:
                conn, _, _, key = self.alive[request]
                if emptied or not count:
                    self.zeros[key] = (self.begun[request], self.now)
                if count and not self.pool.every:
                    self.empty_claims[self.last[conn][0], conn] -= 1
                    self.last[conn] = (self.last[conn][0], -1)
            self.act(self.pool.complete(self.now, request, count, emptied))
        self.poll()

    def tick(self) -> None:
        timer = self.pool.next_timer(self.now)
        self.now += self.rng.choice(self.pace)
        if timer is not None and self.rng.random() < 0.7:
            self.now = max(self.now, timer)
        self.poll()

    def shutdown(self) -> None:
        if self.rng.random() < 0.02:
            self.dead = True
            self.act(self.pool.shutdown(self.now))
            self.poll()

    def poll(self) -> None:
        self.act(self.pool.poll(self.now))
        assert self.pool.in_flight <= 4, "I1: slots"
        assert self.pool.in_flight + self.pool.pending <= 128, "I1: total"

    def act(self, actions: list[Any]) -> None:
        for action in actions:
            if isinstance(action, Start):
                self.start(action.id)
            elif isinstance(action, Release):
                assert action.id not in self.alive
            else:
                assert isinstance(action, SendTasks | Empty | Error | Cancelled)
                assert action.id in self.alive, "I2: one answer each, and none for who is gone"
                _, _, ns, key = self.alive.pop(action.id)
                if isinstance(action, Empty) and not self.dead:
                    assert key in self.zeros, "I7: who waits for a turn waits for a turn"
                    begun, ended = self.zeros[key]
                    assert self.now - ended <= 1.0 + 1e-6, "I3: a zero at most a cycle old"
                    assert all(self.woken.get((ns, q), 0) < begun for q in key[0][1]), "I3: and no wake since"

    def start(self, request: int) -> None:
        conn, app, ns, key = self.alive[request]
        cell = int(self.now + 1e-9)
        since = self.last.get(conn, (cell, 0))[1]
        called = not self.pool.every and (since < 0 or any(self.woken.get((ns, q), 0) > since for q in key[0][1]))
        assert self.empty_claims[cell, conn] < 4 or called, "I1: at most four empty claims per connection and second"
        self.empty_claims[cell, conn] += 1
        self.last[conn] = (cell, self.turn)
        begun, ended = self.zeros.get(key, (0, float("-inf")))
        notified = any(self.woken.get((ns, q), 0) > begun for q in key[0][1])
        assert notified or self.now >= ended + 1.0 - 1e-6, "I5: what is known to be empty is not asked"
        self.turn += 1
        self.begun[request] = self.turn
        served_queue = next((queue for queue in key[0][1] if self.tasks[ns, queue]), None)
        if served_queue is not None:
            self.tasks[ns, served_queue] -= 1
            if self.rng.random() < 0.5 and not any(self.tasks[ns, queue] for queue in key[0][1]):
                self.emptied.add(request)
        self.flying[request] = int(served_queue is not None)
        flying_apps = Counter(self.alive[r][1] for r in self.flying if r in self.alive)
        assert flying_apps[app] <= 1, "I1: one an application"


def run(seed: int, make: Callable[[], ClaimPool] = ClaimPool, steps: int = 400) -> None:
    rng = random.Random(seed)
    world = World(make(), rng)
    busy = seed % 2 == 0  # few connections that always find something: it is the budget that stops them
    if busy:
        world.conns, world.pace = 2, (0.001, 0.01)
        world.tasks.update({(f"app{a}-{n}", q): 50 for a in range(APPS) for n in range(2) for q in QUEUES})
    operations = [world.request] * 6 + [world.land] * 6 + [world.tick] * 3 + [world.enqueue, world.gone, world.shutdown]
    for _ in range(steps):
        rng.choice(operations)()
    while world.flying:
        world.land()
    for _ in range(200):  # every request is eventually answered
        if not world.alive:
            return
        world.now += 0.25
        world.poll()
        while world.flying:
            world.land()
    raise AssertionError(f"I2, I6: {len(world.alive)} requests were never answered")


@pytest.mark.parametrize("block", range(5))
def test_random_programs_keep_the_invariants(block: int) -> None:
    """In 300 random programs no bound is exceeded, no wake is missed, and every claim gets one answer."""
    for seed in range(block * 30, block * 30 + 30):
        run(seed, partial(ClaimPool, every=seed % 3 == 0))


class NoComparison(ClaimPool):
    """A zero is believed though a wake overtook it."""

    def complete(self, now: float, id: int, count: int, emptied: bool = False) -> Any:  # noqa: A002
        self._requests[id].stale = False
        return ClaimPool.complete(self, now, id, count, emptied)


class WakeKeepsCache(ClaimPool):
    def wake(self, now: float, ns: str, queue: str, *args: Any, **options: Any) -> None:
        saved_empties = self._empties.copy()
        ClaimPool.wake(self, now, ns, queue, *args, **options)
        self._empties = saved_empties


class NoBudget(ClaimPool):
    def _has_budget(self, request: Any) -> bool:
        return True


class OrphanAnswered(ClaimPool):
    def complete(self, now: float, id: int, count: int, emptied: bool = False) -> Any:  # noqa: A002
        self._requests[id].orphan = False
        return ClaimPool.complete(self, now, id, count, emptied)


class ForgetfulOfBudget(ClaimPool):
    def remove_connection(self, now: float, conn: Any) -> None:
        ClaimPool.remove_connection(self, now, conn)
        self._used.pop(conn, None)


MUTANTS: list[Callable[..., ClaimPool]] = [
    NoComparison, WakeKeepsCache, NoBudget, OrphanAnswered, ForgetfulOfBudget,
    lambda **options: ClaimPool(per_app=4, **options),
]  # fmt: skip


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda m: m.__name__)
def test_the_random_programs_notice_a_fault(mutant: Callable[..., ClaimPool]) -> None:
    """Each fault that is planted in the pool breaks at least one of 200 programs."""

    def programs() -> None:
        for seed in range(200):
            run(seed, partial(mutant, every=seed % 2 == 0))

    with pytest.raises((AssertionError, KeyError)):
        programs()


@pytest.mark.parametrize("slots", [1, 2, 4])
def test_waiting_application_is_not_overtaken_twice(slots: int) -> None:
    pool = ClaimPool(slots=slots, per_conn_cycle=10**9)
    sizes = {"A": 60, "B": 1, "C": 7, "D": 30, "E": 2}
    starts: Counter[str] = Counter()
    owner: dict[int, tuple[str, str]] = {}

    def ask(app: str, conn: str) -> None:
        admission = pool.request(now, conn, app, f"{conn}-ns", ["q"], ["h"], False, 1)
        assert isinstance(admission, Accepted)
        owner[admission.id] = (app, conn)

    now = 0.0
    for app, size in sizes.items():
        for i in range(size):
            ask(app, f"{app}{i}")
    flying = [action.id for action in pool.poll(now)]
    for _ in range(500):
        now += 0.01
        landed, flying = flying, []
        for request in landed:
            starts[owner[request][0]] += 1
            pool.complete(now, request, 1)
            ask(*owner[request])
        flying += [action.id for action in pool.poll(now)]
        assert max(starts.values()) - min(starts[app] for app in sizes) <= 1
