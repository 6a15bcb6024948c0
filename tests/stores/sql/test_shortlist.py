"""Claims from many busy queues on a database server read few of them and match the model."""

import random
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Limit, Partition, QueueConfig
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.networked import shortlist
from taskmq._stores.sql.operations import many_queues
from taskmq._stores.sql.statements import queue_ranking
from taskmq._stores.sql.statements.queue_ranking import PAGE, QueueRanker
from taskmq.outcome import Ack, Outcome, Retry, Yield
from taskmq.testing.clock import FakeClock
from tests.stores.sql.server_faults import shared_server
from tests.support.sizes import every_nth_case, size

EVERY = [f"q{number:02}" for number in range(70)]
OTHER_QUEUES = EVERY[3::7]
QUEUES = [name for name in EVERY if name not in OTHER_QUEUES]
SECOND = 1_000_000
Held = list[tuple[Delivery, Delivery]]


def task(queue: str, handler: str = "h", **fields: Any) -> Message:
    return Message(id=new_id(), queue=queue, handler=handler, body=b"{}", **fields)


def take(store: Store, n: int, queues: Sequence[str]) -> list[Delivery]:
    """Claim repeatedly while there is more, as a worker does."""
    deliveries: list[Delivery] = []
    for _ in range(n + 20):
        claimed = store.claim(Claim(queues=queues, limit=n - len(deliveries), worker="w", runs=False))
        deliveries += claimed.deliveries
        if len(deliveries) == n or not claimed.more:
            return deliveries
    raise AssertionError("there is always more, and never anything")


class StorePair:
    """The model and a database, in which ``worker`` claims and an ``other`` store does everything else."""

    def __init__(self, kind: str, location: str) -> None:
        self.kind, self.server, self.clock = kind, shared_server(kind).server, FakeClock()
        self.place = self.server.place(location)
        self.url = self.server.url(self.place)
        self.model, self.worker, self.other = (
            open_store(url, clock=self.clock) for url in ("memory://", self.url, self.url)
        )
        self.full_looks = 0

    def do(self, work: Callable[[Store], object]) -> None:
        for store in (self.model, self.other):
            work(store)

    def enqueue(self, *messages: Message) -> None:
        self.do(lambda store: store.enqueue(Enqueue(messages=messages)))

    def claim(self, n: int, queues: Sequence[str] = QUEUES) -> Held:
        want, actual = take(self.model, n, queues), take(self.worker if queues is QUEUES else self.other, n, queues)
        assert [(delivery.queue, delivery.id) for delivery in actual] == [
            (delivery.queue, delivery.id) for delivery in want
        ]
        return [*zip(want, actual, strict=True)]

    def served(self, n: int) -> list[str]:
        return [delivery.queue for delivery, _ in self.claim(n)]

    def settle(self, claimed_pairs: Held, outcome: Outcome) -> None:
        for at, store in enumerate((self.model, self.other)):
            store.settle(Settle(items=[Settlement(pair[at], outcome) for pair in claimed_pairs]))

    def begin(self, priority: int = 0) -> None:
        """All queues have work, and the worker has a shortlist."""
        self.enqueue(*(task(queue, priority=priority) for queue in EVERY for _ in range(4)))
        for _ in range(2):
            self.settle(self.claim(3), Ack())
        self.full_looks = 0

    def close(self) -> None:
        self.other.flush()
        for store in (self.model, self.worker, self.other):
            store.close()


@pytest.fixture(params=["postgresql", "mariadb"])
def stores(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[StorePair]:
    rank = QueueRanker.rank

    def counted(*args: Any, **kwargs: Any) -> Any:
        store_pair.full_looks += args[0] is not store_pair.model._engine._ranker
        return rank(*args, **kwargs)

    monkeypatch.setattr(QueueRanker, "rank", counted)
    monkeypatch.setattr(queue_ranking, "REFRESH_INTERVAL", 3600)
    monkeypatch.setattr(shortlist, "MIN_QUEUES", 0)
    monkeypatch.setattr(shortlist, "RANKINGS_WITHOUT_SCAN", 0)
    monkeypatch.setattr(many_queues, "EXTRA_QUEUES", 0)
    with closing(StorePair(request.param, str(tmp_path))) as store_pair:
        yield store_pair


def test_shortlist_avoids_full_queue_scan(stores: StorePair) -> None:
    """The shortlist alone gives each queue its turn in every round, even while other queues get new handlers."""
    stores.begin()
    for number in range(14):
        stores.enqueue(task(OTHER_QUEUES[0], f"new{number}", priority=9))
        assert len(stores.claim(10)) == 10
    assert stores.full_looks == 0


def test_urgent_tasks_are_found_behind_pages_of_others(stores: StorePair) -> None:
    """An unsubscribed queue's backlog hides no task at the same or the next priority."""
    stores.begin()
    stores.enqueue(*(task(OTHER_QUEUES[0], priority=7) for _ in range(PAGE + 1)))
    stores.enqueue(task("q60", priority=7), task("q01", priority=6))
    assert stores.served(3) == ["q60", "q01", "q07"]
    assert stores.full_looks == 0


@pytest.mark.parametrize("timer", ["delay", "lease", "block"])
def test_newly_due_task_is_found(stores: StorePair, timer: str) -> None:
    """A queue far back in the order comes first in the very moment at which its urgent task may start."""
    stores.begin()
    if timer == "delay":
        stores.enqueue(task("q01", priority=5, run_after=Moment(30 * SECOND, relative=True)))
    else:
        stores.enqueue(task("q01", priority=5, partition=Partition("!a")))
        claimed_pairs = stores.claim(1)
        if timer == "block":
            stores.settle(claimed_pairs, Retry(30 * SECOND))
    assert stores.served(1) == ["q07"]
    stores.clock.advance(30)
    assert stores.served(1) == ["q01"]
    assert stores.full_looks == 0


def test_queues_with_limits_do_not_crowd_out_the_others(stores: StorePair, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first try reads enough rows although those of twelve queues with limits come first."""
    monkeypatch.setattr(shortlist, "MAX_TRIES", 1)
    stores.do(lambda store: store.configure_queues({name: QueueConfig(max_running=1) for name in QUEUES[-12:]}))
    stores.enqueue(*(task(queue) for queue in QUEUES))
    assert [stores.served(1) for _ in range(3)] == [["q00"], ["q01"], ["q02"]]
    assert stores.full_looks == 1


def test_a_parked_task_is_found_behind_new_limits(stores: StorePair) -> None:
    """When twenty queues get a limit together, each one's row is read, although urgent tasks would fill the claim."""
    stores.begin()
    stores.enqueue(*(task(queue, priority=9, limit=Limit("key", 1)) for queue in ("q68", "q69")))
    claimed_pairs = stores.claim(2, ["q68", "q69"])
    stores.claim(1)  # learns of their handlers
    stores.do(lambda store: store.configure_queues({name: QueueConfig(max_running=9) for name in QUEUES[:20]}))
    stores.claim(1, ["q69"])  # parks its task
    stores.settle(claimed_pairs, Ack())
    stores.enqueue(task("q40", priority=5), task("q41", priority=5))
    assert stores.served(1) == ["q69"]


def test_failing_shortlist_is_suspended(stores: StorePair, monkeypatch: pytest.MonkeyPatch) -> None:
    """Claims read all queues while an unsubscribed queue has too many due tasks, and stop a few claims later."""
    monkeypatch.setattr(shortlist, "RANKINGS_WITHOUT_SCAN", 3)
    monkeypatch.setattr(shortlist, "MAX_DUE", 1)
    stores.enqueue(task("unserved", run_after=Moment(SECOND, relative=True)))
    stores.clock.advance(1)
    stores.begin()
    stores.claim(1, ["unserved"])
    for _ in range(6):
        stores.claim(1)
    assert stores.full_looks == 3


def test_a_late_commit_is_not_missed(stores: StorePair) -> None:
    """A change counts from its commit, though later transactions have ended and been seen meanwhile."""
    stores.do(lambda store: store.pause_queue("q00", True))
    stores.begin()

    def resume(session: Any) -> None:
        session.pause("q00", False)
        session.send()
        assert [stores.served(1) for _ in range(3)] == [["q08"], ["q09"], ["q11"]]

    stores.other._engine.write(resume)  # type: ignore[attr-defined]
    stores.model.pause_queue("q00", False)
    assert stores.served(1) == ["q00"]
    assert stores.full_looks == 0


def test_a_task_that_has_kept_its_aging_key_is_claimed(stores: StorePair) -> None:
    """If an earlier version makes a queue strict without re-sorting it, its tasks compete at the lowest priority."""
    stores.do(lambda store: store.configure_queues({"q05": QueueConfig(order="aging")}))
    stores.enqueue(task("q05"))
    stores.server.execute("UPDATE taskmq_queues SET aging_us=0", stores.place)
    stores.enqueue(task("q04"), task("q06"), task("q07", priority=1))
    assert stores.served(4) == ["q07", "q04", "q05", "q06"]


@pytest.mark.parametrize("seed", range(size(1, 3)))
@every_nth_case(2)
def test_random_programs_match_memory_model(stores: StorePair, seed: int) -> None:
    """Whatever others enqueue, claim, cancel or set between two claims; and most of these need no look at all."""
    dice, band = random.Random(seed), 4 * (seed % 2)
    stores.do(lambda store: store.configure_queues({name: QueueConfig(order="aging") for name in EVERY[::20]}))
    stores.begin(band)
    claimed_pairs: Held = []
    for _ in range(80):
        _meddle(stores, dice, band, claimed_pairs)
        claimed_pairs += stores.claim(dice.choice([1, 2, 6]))
    assert stores.full_looks < 40


def _any_task(dice: random.Random, band: int) -> Message:
    return task(
        dice.choice(EVERY),
        dice.choice("h" * 40 + "g"),
        priority=dice.choice([*[band] * 12, 0, 5, 9]),
        partition=dice.choice([None, None, Partition("!a"), Partition("b")]),
        expires=dice.choice([*[None] * 19, Moment(2 * SECOND, relative=True)]),
        run_after=dice.choice([*[None] * 9, Moment(SECOND, relative=True)]),
    )


def _meddle(stores: StorePair, dice: random.Random, band: int, claimed_pairs: Held) -> None:
    queue = dice.choice(QUEUES)
    match dice.choices(["enqueue", "claim", "lead", "settle", "set", "pause", "wait"], [6, 3, 2, 5, 2, 1, 2])[0]:
        case "enqueue":
            stores.enqueue(*(_any_task(dice, band) for _ in range(dice.randint(1, 20))))
        case "claim":
            claimed_pairs += stores.claim(dice.randint(1, 12), dice.sample(QUEUES, dice.choice([1, 2, 12])))
        case "lead":  # so far that others catch up; then the leader may lose what it has left
            tasks = [task(queue, priority=band) for _ in range(dice.randint(8, 25))]
            stores.enqueue(*tasks)
            stores.settle(stores.claim(len(tasks), [queue]), Ack())
            claimed_pairs += stores.claim(2)
            if dice.random() < 0.6:
                stores.do(lambda store: store.cancel([enqueued.id for enqueued in tasks]))
        case "settle":
            dice.shuffle(claimed_pairs)
            outcomes: list[Outcome] = [Ack(), Yield(), Retry(SECOND)]
            stores.settle(claimed_pairs[:15], dice.choice(outcomes))
            del claimed_pairs[:15]
        case "set":
            setting = dice.choice([{"weight": 1}, {"weight": 3}, {"weight": 7}, {"max_running": 2}])
            stores.do(lambda store: store.change_queue(queue, setting))
        case "pause":
            queue, paused = dice.choice(QUEUES[:3]), dice.random() < 0.5
            stores.do(lambda store: store.pause_queue(queue, paused))
        case _:
            stores.clock.advance(dice.choice([1, 3, 12]))
