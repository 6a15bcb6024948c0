"""Workers on RabbitMQ: routing by handler, order, and tasks left to other workers."""

import threading
import uuid
from collections import Counter, defaultdict
from collections.abc import Iterator
from contextlib import ExitStack

import pytest

from taskmq import App, Retry, current
from taskmq._app.doctor import examine
from taskmq._stores.amqp.store import AmqpStore
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP


@pytest.fixture
def two() -> Iterator[tuple[App, App]]:
    """Two apps on one broker, as of two processes."""
    url, namespace = rabbitmq_server().url(), uuid.uuid4().hex
    apps = App(url, namespace=namespace, lease=1.5), App(url, namespace=namespace, lease=1.5)
    apps[0].queue("q").configure(on_dead="continue")
    yield apps
    apps[0].store.flush()
    for app in apps:
        app.close()


def test_a_task_goes_to_workers_that_know_its_handler(two: tuple[App, App]) -> None:
    ran: dict[str, list[int]] = defaultdict(list)
    refs = []
    for app, name in zip(two, ("old", "new"), strict=True):
        app.task(name=name, queue="q")(lambda name=name: ran[name].append(current().epoch))
        refs.append(two[0].ref(name, queue="q"))
    for _ in range(15):
        for ref in refs:
            ref.enqueue()
    with two[0].worker(concurrency=2), two[1].worker(concurrency=2):
        until(lambda: Counter({name: len(epochs) for name, epochs in ran.items()}) == {"old": 15, "new": 15})
    assert max(epoch for epochs in ran.values() for epoch in epochs) <= 4


def test_a_worker_drains_all_that_there_is(two: tuple[App, App]) -> None:
    ran: list[int] = []
    task = two[0].task(name="work", queue="q")(ran.append)
    for start in range(0, 10_000, 1000):
        two[0].enqueue_many([task.message(number) for number in range(start, start + 1000)])
    with two[0].worker() as worker:
        assert worker.drain()
        assert sorted(ran) == list(range(10_000))


def test_a_partition_waits_for_a_worker_that_knows_its_next_task(two: tuple[App, App]) -> None:
    ran: list[str] = []
    two[0].task(name="known", queue="q")(ran.append)
    supported, unknown = two[0].ref("known", queue="q"), two[0].ref("unknown", queue="q")
    unknown.using(partition="!a").enqueue("a 1")
    supported.using(partition="!a").enqueue("a 2")
    supported.using(partition="!b").enqueue("b 1")
    with ExitStack() as stack:
        stack.enter_context(two[0].worker())
        until(lambda: ran == ["b 1"])
        until(lambda: any("handler unknown" in finding.text for finding in examine(two[0])))
        assert ran == ["b 1"]
        stack.close()
        for name in ("known", "unknown"):
            two[1].task(name=name, queue="q")(ran.append)
        with two[1].worker():
            until(lambda: ran == ["b 1", "a 1", "a 2"])


def test_partitions_stay_ordered_while_workers_share_them(two: tuple[App, App]) -> None:
    """Of each partition one task runs at a time, in enqueue order, retries included, while a second worker joins."""
    ran: dict[str, list[int]] = defaultdict(list)
    running: Counter[str] = Counter()
    concurrency_samples: list[int] = []
    shared = threading.Lock()

    def work(code: str, number: int) -> None:
        with shared:
            running[code] += 1
            concurrency_samples.append(running[code])
        try:
            if number % 7 == 3 and current().attempt == 1:
                raise ValueError("again")
            ran[code].append(number)
        finally:
            with shared:
                running[code] -= 1

    for app in two:
        app.task(name="work", queue="q", retry=Retry(base=0.01, jitter=False))(work)
    codes = [f"!{number}" for number in range(10)]
    for number in range(20):
        for code in codes:
            two[0].ref("work", queue="q").using(partition=code).enqueue(code, number)
    with two[0].worker(concurrency=4):
        until(lambda: sum(map(len, ran.values())) > 20)
        with two[1].worker(concurrency=4):
            until(lambda: sum(map(len, ran.values())) == 200)
    assert ran == {code: list(range(20)) for code in codes}
    assert max(concurrency_samples) == 1


def test_a_worker_that_stops_leaves_its_partitions_in_order(two: tuple[App, App]) -> None:
    """Consumers that leave politely would let the next one begin in the middle: ours drop their connection."""
    ran: list[int] = []
    for app in two:
        app.task(name="work", queue="q")(ran.append)
    work = two[0].ref("work", queue="q").using(partition="!a")
    for number in range(150):  # more than one worker's prefetch
        work.enqueue(number)
    for turn in range(6):
        seen = len(ran)
        with two[turn % 2].worker():
            until(lambda seen=seen: len(ran) > min(seen + 5, 149))
    with two[0].worker():
        until(lambda: len(ran) == 150)
    assert ran == list(range(150))


def test_task_can_exceed_broker_consumer_timeout(two: tuple[App, App], caplog: pytest.LogCaptureFixture) -> None:
    """The queue's own limit applies. A broker without such limits redelivers the task, and work continues.

    Both the starting worker and ``doctor`` report this.
    """
    server, store = rabbitmq_server(), two[0].store
    assert isinstance(store, AmqpStore)
    ran: list[str] = []
    is_finished = threading.Event()

    def work(name: str) -> None:
        ran.append(name)
        if len(ran) == 1:
            is_finished.wait(4)

    handler = two[0].task(name="work", queue="q")(work)
    server.evaluate("application:set_env(rabbit, consumer_timeout, 1000)")
    try:
        handler.enqueue("long")
        with two[0].worker():
            until(lambda: ran)
            if store._work_link.release < (3, 12):
                until(lambda: ran == ["long", "long"])
            else:
                assert not is_finished.wait(3)
            is_finished.set()
            handler.enqueue("next")
            until(lambda: "next" in ran)
    finally:
        server.evaluate("application:set_env(rabbit, consumer_timeout, 1800000)")
    old = store._work_link.release < (3, 12)
    assert ran.count("long") == (2 if old else 1)
    assert any(finding.check == "consumer-timeout" for finding in store.checkup()) is old
    assert ("set consumer_timeout in rabbitmq.conf" in caplog.text) is old
