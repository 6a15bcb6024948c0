"""How an idle worker is notified of work on Redis. Polls are ten minutes apart, so a lost wake-up fails a test."""

import secrets
import signal
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing
from dataclasses import replace as replace_fields
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from taskmq import App
from taskmq._model.durations import Moment
from taskmq._model.ids import new_id
from taskmq._model.message import Delivery, Message
from taskmq._model.queue import Limit, Partition, QueueConfig, Rate
from taskmq._stores.base import Claim, Claimed, Enqueue, Settle, Settlement, Wait
from taskmq._stores.redis import wakeup
from taskmq._stores.redis.cluster import store as cluster_store
from taskmq._stores.redis.open import open_url
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.stores.redis.helpers import blocked_clients, enqueue, idle_worker_count, message, own_server
from tests.support.servers import redis_server
from tests.support.waiting import until

LONG_POLL, TIMEOUT = 600.0, 20.0
SHAPES: dict[str, dict[str, Any]] = {
    "plain": {},
    "parallel": {"partition": "customer"},
    "ordered": {"partition": "!order"},
    "customer": {"partition": "!order", "customer": Partition("customer"), "limit": Limit("customer", 2)},
}
WAITER = """
import sys
from taskmq._stores.base import Wait
from taskmq._stores.registry import open_store
open_store(sys.argv[1]).wait(Wait(queues=["q"], timeout=600, poll_interval=600))
"""

each_mode = pytest.mark.parametrize("store_name", ["redis", "redis-nolua", "redis-cluster"])


class Fleet:
    """A store with the queue "q", and idle workers that each have their own store object."""

    def __init__(self, store_name: str, folder: Path, stack: ExitStack) -> None:
        self.clock = FakeClock()
        self._store_name, self._folder, self._stack = store_name, folder, stack
        self._threads = stack.enter_context(ThreadPoolExecutor(4))
        self.store = self._open()

    def _open(self) -> Any:
        return self._stack.enter_context(closing(STORES[self._store_name](self.clock, self._folder)))

    def token_count(self) -> int:
        return int(self.store._runner.command("LLEN", self.store._wakeup.list_of("q")))

    def delete_tokens(self) -> None:
        self.store._runner.command("DEL", self.store._wakeup.list_of("q"))

    def claim_heads(self) -> Sequence[Delivery]:
        """Claim every task that can start, and delete the remaining tokens."""
        deliveries = self.store.claim(Claim(queues=["q"], limit=8, worker="w", runs=False)).deliveries
        self.delete_tokens()
        return list(deliveries)

    def exchange(self, deliveries: Sequence[Delivery], room: int, **options: Any) -> Claimed:
        settle = Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])
        claim = Claim(**{"queues": ["q"], "limit": room, "worker": "w", "runs": False, **options})
        claimed: Claimed = self.store.settle_and_claim(settle, claim)[1]
        return claimed

    def add_worker(self, *unknown_handlers: str, poll_interval: float | None = LONG_POLL) -> Future[str]:
        """Start a worker that ends with the id of its first task. Tokens reach workers in the order of these calls."""
        store, without = self._open(), [(handler, "") for handler in unknown_handlers]

        def claim_first_task() -> str:
            while store.wait(Wait(queues=["q"], timeout=LONG_POLL, without=without, poll_interval=poll_interval)):
                for delivery in store.claim(Claim(queues=["q"], limit=1, worker="idle", without=without)).deliveries:
                    return str(delivery.id)
            return ""

        earlier_clients = blocked_clients(store)
        future = self._threads.submit(claim_first_task)
        until(lambda: blocked_clients(store) - earlier_clients)
        return future


@pytest.fixture
def fleet(store_name: str, tmp_path: Path) -> Iterator[Fleet]:
    with ExitStack() as stack:
        yield Fleet(store_name, tmp_path, stack)


@pytest.mark.parametrize("store_name", ["redis"])
@pytest.mark.parametrize("shape", SHAPES)
def test_new_task_has_one_token(fleet: Fleet, shape: str) -> None:
    for _ in range(2):  # the second task may take the fast path
        enqueue(fleet.store, 1, partition=None if shape == "plain" else "other")
        fleet.delete_tokens()
        enqueue(fleet.store, **SHAPES[shape])
        assert fleet.token_count() == 1
        fleet.exchange(fleet.claim_heads(), 8)


@each_mode
@pytest.mark.parametrize("delay", [None, Moment(50_000, relative=True)], ids=["ready", "due"])
@pytest.mark.parametrize("shape", ["plain", "customer"])
def test_task_reaches_the_only_worker_that_can_run_it(fleet: Fleet, shape: str, delay: Moment | None) -> None:
    workers = [fleet.add_worker(handler) for handler in ("h", "h", "other")]
    (task,) = enqueue(fleet.store, run_after=delay, **SHAPES[shape])
    fleet.clock.advance(0.05)
    assert workers[-1].result(TIMEOUT) == task.id


@pytest.mark.parametrize("store_name", ["redis"])
def test_token_that_no_worker_can_use_is_discarded(fleet: Fleet, monkeypatch: pytest.MonkeyPatch) -> None:
    tokens: list[bytes] = []
    pass_on = wakeup.Wakeup._pass_on

    def record_token(self: wakeup.Wakeup, params: Wait, key: bytes, token: bytes) -> None:
        pass_on(self, params, key, token)
        tokens.append(token)

    monkeypatch.setattr(wakeup.Wakeup, "_pass_on", record_token)
    for _ in range(2):
        fleet.add_worker("h")
    enqueue(fleet.store)
    until(lambda: len(tokens) >= 2 and len(blocked_clients(fleet.store)) >= 2 and fleet.token_count() == 0)
    assert len(tokens) <= 3


@each_mode
@pytest.mark.parametrize("shape", ["ordered", "customer"])
@pytest.mark.parametrize(
    ("room", "options"),
    [(1, {}), (8, {"queues": ["other"]}), (8, {"without": [("second", "")]})],
    ids=["full", "other queue", "other handlers"],
)
def test_successor_that_the_claim_leaves_wakes_a_worker(
    fleet: Fleet, shape: str, room: int, options: dict[str, Any]
) -> None:
    orders = [SHAPES[shape] | {"partition": code} for code in ("!a", "!b")]
    fleet.store.enqueue(Enqueue(messages=[message(**order) for order in orders]))
    successors = [message(**orders[0]), replace(message(**orders[1]), handler="second")]
    fleet.store.enqueue(Enqueue(messages=successors))
    heads = fleet.claim_heads()
    worker = fleet.add_worker()
    claimed_ids = [delivery.id for delivery in fleet.exchange(heads, room, **options).deliveries]
    assert worker.result(TIMEOUT) in {task.id for task in successors} - {*claimed_ids}


@pytest.mark.parametrize("store_name", ["redis"])
@pytest.mark.parametrize("shape", ["ordered", "customer"])
def test_successor_that_the_claim_takes_wakes_no_worker(fleet: Fleet, shape: str) -> None:
    _, successor = enqueue(fleet.store, 2, **SHAPES[shape])
    (delivery,) = fleet.exchange(fleet.claim_heads(), 8).deliveries
    assert (delivery.id, fleet.token_count()) == (successor.id, 0)


@each_mode
@pytest.mark.parametrize("shape", SHAPES)
def test_claim_that_empties_a_queue_returns_the_next_due_time(fleet: Fleet, shape: str) -> None:
    for _ in range(2):  # the second claim may take the fast path
        enqueue(fleet.store, run_after=Moment(500_000, relative=True))
        enqueue(fleet.store, **SHAPES[shape])
        claimed = fleet.exchange([], 8)
        assert (len(claimed.deliveries), claimed.next_due) == (1, fleet.clock.now() + 500_000)
        assert fleet.token_count() == 0
        fleet.exchange(claimed.deliveries, 8)


@each_mode
@pytest.mark.parametrize("shape", SHAPES)
def test_claim_keeps_the_token_of_a_task_that_it_leaves(fleet: Fleet, shape: str) -> None:
    assert not fleet.store.wait(Wait(queues=["q"], timeout=0, poll_interval=LONG_POLL))  # a cluster now pushes tokens
    enqueue(fleet.store, **SHAPES[shape])
    assert not fleet.exchange([], 8, without=[("h", "")]).deliveries
    assert fleet.token_count() == 1


@each_mode
@pytest.mark.parametrize("last_claim_size", [None, 0, 1])
@pytest.mark.parametrize("queue_count", [1, 2, 60])
def test_wait_polls_only_if_the_last_claim_has_not_read_the_next_due_time(
    fleet: Fleet, store_name: str, monkeypatch: pytest.MonkeyPatch, queue_count: int, last_claim_size: int | None
) -> None:
    monkeypatch.setattr(cluster_store, "WAITING_MS", 600_000)
    queues = ["q", *map(str, range(1, queue_count))]
    assert not fleet.store.wait(Wait(queues=queues, timeout=0))
    enqueue(fleet.store)
    assert fleet.store.wait(Wait(queues=queues, timeout=TIMEOUT, last_claim_size=last_claim_size))
    has_few_queues = queue_count <= (1 if store_name == "redis-cluster" else 2)
    skips_poll = last_claim_size == 0 or (last_claim_size == 1 and has_few_queues)
    assert fleet.token_count() == (0 if skips_poll else 1)  # a poll finds the task before BLPOP takes its token


@pytest.mark.parametrize("store_name", ["redis-cluster"])
@pytest.mark.parametrize("marked_queue", ["q", "other"])
def test_wait_in_a_cluster_polls_without_a_current_marker(fleet: Fleet, marked_queue: str) -> None:
    """The marker of "q" expires during the wait, and that of the other queue brings no tokens."""
    assert not fleet.store.wait(Wait(queues=[marked_queue], timeout=0))
    enqueue(fleet.store)
    fleet.delete_tokens()
    assert fleet.store.wait(Wait(queues=["q"], timeout=TIMEOUT if marked_queue == "q" else 1, last_claim_size=0))


@pytest.mark.parametrize("store_name", ["redis"])
def test_lost_token_ends_a_wait_without_polls_after_the_poll_interval(fleet: Fleet) -> None:
    enqueue(fleet.store)
    fleet.delete_tokens()
    assert not fleet.store.wait(Wait(queues=["q"], timeout=LONG_POLL, poll_interval=0.01, last_claim_size=0))


def test_worker_skips_polls_while_tasks_arrive_and_survives_a_lost_token(monkeypatch: pytest.MonkeyPatch) -> None:
    skips: list[bool] = []
    wait = wakeup.Wakeup.wait

    def record_wait(self: wakeup.Wakeup, params: Wait, poll: wakeup.Poll, *, skips_polls: bool) -> bool:
        skips.append(skips_polls)
        return wait(self, replace_fields(params, queues=["elsewhere"]), poll, skips_polls=skips_polls)

    monkeypatch.setattr(wakeup.Wakeup, "wait", record_wait)
    with App(redis_server().url(f"{secrets.token_hex(4)}:")) as app:
        echo = app.task(name="echo")(lambda number: number)
        first = echo.enqueue(1)
        with app.worker():
            assert first.result(timeout=TIMEOUT) == 1
            until(lambda: any(skips))
            assert echo.enqueue(2).result(timeout=TIMEOUT) == 2


@pytest.mark.parametrize("store_name", ["redis"])
@pytest.mark.parametrize(("room", "token_count"), [(1, 2), (8, 0)])
def test_some_worker_learns_when_a_rate_allows_the_next_start(fleet: Fleet, room: int, token_count: int) -> None:
    """The rate holds back one of two successors, so either a woken worker or the claimer must learn its time."""
    fleet.store.configure_queues({"q": QueueConfig(rate=Rate(count=3, per=1, burst=3))})
    for code in "ab":
        enqueue(fleet.store, 2, partition=f"!{code}", customer=Partition(code))
    claimed = fleet.exchange(fleet.claim_heads(), room)
    assert (len(claimed.deliveries), fleet.token_count()) == (1, token_count)
    assert token_count or claimed.next_due == fleet.clock.now() + 333_334


@pytest.mark.parametrize("store_name", ["redis"])
@pytest.mark.parametrize("wakes_by", ["poll", "next task"])
def test_task_starts_after_the_woken_worker_was_killed(fleet: Fleet, tmp_path: Path, wakes_by: str) -> None:
    earlier_clients = blocked_clients(fleet.store)
    with subprocess.Popen([sys.executable, "-c", WAITER, redis_server().url(f"{tmp_path.name}:")]) as process:
        try:
            until(lambda: blocked_clients(fleet.store) - earlier_clients, timeout=60)
            process.send_signal(signal.SIGSTOP)
            survivor = fleet.add_worker(poll_interval=None if wakes_by == "poll" else LONG_POLL)
            (task,) = enqueue(fleet.store, **SHAPES["customer"])
        finally:
            process.kill()
    if wakes_by == "next task":
        enqueue(fleet.store, partition="later")
    assert survivor.result(TIMEOUT) == task.id


def test_workers_with_different_handlers_start_their_tasks() -> None:
    """A worker first claims and returns a task that it cannot run. It passes on the tokens of later ones."""
    with own_server() as server, ExitStack() as stack:
        producer = stack.enter_context(App(server.url()))
        for name in ("pack", "ship", "bill"):
            app = stack.enter_context(App(server.url()))
            app.task(name=name)(lambda number: number)
            stack.enter_context(app.worker(idle_poll="10m"))
        for number, name in enumerate(("bill", "bill", "ship", "pack")):
            until(lambda: idle_worker_count(server) == 3, timeout=60)
            task = producer.ref(name, partition="customer", ordered_by="order")
            assert task.enqueue(number).result(timeout=TIMEOUT) == number


@pytest.mark.parametrize("filtered", [False, True])
def test_only_filtering_worker_peeks_before_claim(monkeypatch: pytest.MonkeyPatch, filtered: bool) -> None:
    """A token wakes an idle worker immediately, unless the worker might not be able to run the task."""
    monkeypatch.setattr(wakeup, "IDLE_BEFORE_DIRECT_CLAIM", -1.0)
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    looks: list[None] = []

    def check_for_work() -> tuple[bool, float | None]:
        looks.append(None)
        return len(looks) > 1, None

    store.enqueue(Enqueue(messages=[Message(id=new_id(), queue="q", handler="h", body=b"{}")]))
    assert store._wakeup.wait(
        Wait(queues=["q"], timeout=20, without=[("other", "")] if filtered else []), check_for_work
    )
    assert len(looks) == 1 + filtered
    store.close()


def test_filtering_worker_passes_its_token_on_although_it_has_found_work() -> None:
    """The token may stand for another task, which only a worker with another handler can run."""
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    store.enqueue(Enqueue(messages=[Message(id=new_id(), queue="q", handler="other", body=b"{}")]))
    polls = iter([(False, None), (True, None)])
    assert store._wakeup.wait(Wait(queues=["q"], timeout=20, without=[("other", "")]), lambda: next(polls))
    assert store._runner.command("LLEN", store._wakeup.list_of("q")) == 1
    store.close()


def test_wait_for_imminent_task_returns(monkeypatch: pytest.MonkeyPatch) -> None:
    """Redis 6.2 would wait forever if the timeout were one millisecond."""
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    timeouts: list[float] = []

    def block(command: tuple[bytes | str, ...], seconds: float) -> None:
        timeouts.append(float(command[-1]))

    monkeypatch.setattr(store._wakeup._runner, "block", block)
    assert store._wakeup.wait(Wait(queues=["q"], timeout=20), lambda: (bool(timeouts), 0.0))
    assert timeouts == [0.002]
    store.close()
