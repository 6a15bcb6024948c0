"""A killed broker combined with a killed worker. ``make torture`` has the full set of faults."""

import itertools
import subprocess
import sys
import textwrap
import threading
import uuid
from collections import defaultdict
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from taskmq import App
from taskmq._stores.amqp import connection, shards
from taskmq._stores.amqp.rpc import BrokerCall, get_requests
from taskmq._stores.amqp.store import AmqpStore
from taskmq.errors import OutcomeUnknown, TransportError
from tests.stores.amqp.real_time import RealTime
from tests.stores.sql.helpers import claim
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP


def test_shards_that_are_being_released_reconnect_once_after_an_outage(monkeypatch):
    # With this delay, a first attempt to reconnect is already consuming when a second one begins.
    monkeypatch.setattr(shards, "OUTAGE_RECONNECT_DELAY", 3.0)
    server = rabbitmq_server()
    with closing(App(server.url(), namespace=uuid.uuid4().hex)) as app:
        store, started = app.store, defaultdict(list)
        work = app.task(name="work", queue="q")(lambda code, number: started[code].append(number))
        app.queue("q").configure(on_dead="continue")
        codes = [f"!order-{number}" for number in range(8)]
        app.enqueue_many(work.using(partition=code).message(code, number) for code in codes for number in range(3))
        until(lambda: claim(store))
        with store._claims.lock:
            for shard in store._shards._queues["q"]:
                shard.is_releasing = not shard.is_idle()  # the claimed tasks delay the release until the outage
        server.kill()
        server.start()
        until(lambda: store._work_link.is_up and store._publish_link.is_up, timeout=60)
        with app.worker():
            until(lambda: all(2 in started[code] for code in codes), "a partition is stuck", timeout=40)
            names = [shard.name for shard in store._shards._queues["q"]]

            def has_one_consumer_per_shard():
                consumed_queues = server.control("list_consumers", "queue_name").split()
                return all(consumed_queues.count(name) == 1 for name in names)

            until(has_one_consumer_per_shard, "a connection has leaked", timeout=30)
        assert started == {code: [0, 1, 2] for code in codes}
        store.flush()


def test_a_broker_killed_under_load_loses_nothing_that_it_confirmed() -> None:
    """Every task whose enqueue returned runs after the broker's restart, those of ordered partitions in order.

    So does one for which the broker got its newest queue just before.
    """
    server = rabbitmq_server()
    app = App(server.url(), namespace=uuid.uuid4().hex)
    ran: dict[str, list[int]] = defaultdict(list)
    app.task(name="work", queue="q")(lambda code, number: ran[code].append(number))
    work = app.ref("work", queue="q")
    app.queue("q").configure(on_dead="continue")
    confirmed: dict[str, list[int]] = defaultdict(list)
    is_finished = threading.Event()

    def enqueue(code: str) -> None:
        options = {"partition": code} if code.startswith("!") else {}
        for number in itertools.count():
            if is_finished.is_set():
                return
            try:
                work.using(**options).enqueue(code, number)
            except TransportError:
                is_finished.wait(0.05)
            else:
                confirmed[code].append(number)

    publishers = [threading.Thread(target=enqueue, args=(code,), name=code) for code in ("plain", "!a", "!b")]
    for thread in publishers:
        thread.start()
    with app.worker(concurrency=4):
        until(lambda: len(ran["plain"]) > 50 and len(ran["!a"]) > 50)
        work.using(priority=7).enqueue("first of its priority", 0)
        confirmed["first of its priority"].append(0)
        server.kill()
        server.start()
        confirmed_counts = {thread.name: len(confirmed[thread.name]) for thread in publishers}
        until(lambda: all(len(confirmed[code]) > count + 20 for code, count in confirmed_counts.items()), timeout=60)
        is_finished.set()
        for thread in publishers:
            thread.join(30)
        until(lambda: all(set(confirmed[code]) <= set(ran[code]) for code in confirmed), "tasks are lost", timeout=60)
    for code in ("!a", "!b"):
        assert list(dict.fromkeys(ran[code])) == sorted(set(ran[code]))
    app.store.flush()
    app.close()


def test_a_queue_that_does_not_answer_stops_no_other(kit: RealTime, monkeypatch: pytest.MonkeyPatch) -> None:
    """A queue may be unresponsive after a power cut, and later claims skip it."""
    kit.enqueue("dumb", priority=9)
    kit.enqueue("A")
    store = kit.store
    assert isinstance(store, AmqpStore)
    store._claims.subscribe(["q"])

    def without_answer(*arguments):
        get = get_requests(*arguments)
        return lambda name: (lambda callback: None) if name.endswith("9") else get(name)

    monkeypatch.setattr("taskmq._stores.amqp.channels.get_requests", without_answer)
    monkeypatch.setattr(store._work_link, "timeout", 0.3)
    with pytest.raises(OutcomeUnknown, match=r"RabbitMQ did not answer within 0\.3 s"):
        kit.claim()
    monkeypatch.setattr(store._work_link, "timeout", 10.0)
    assert kit.soon(1) == ["A"]


def test_a_fault_while_a_connection_ends_costs_no_other(kit: RealTime) -> None:
    kit.enqueue("A")
    assert kit.soon(1) == ["A"]
    store = kit.store
    assert isinstance(store, AmqpStore)
    link = store._work_link

    def spoil() -> None:
        assert link.channel is not None
        link.channel.add_on_close_callback(lambda *_: 1 / 0)
        link.renew()

    link.do(spoil)
    until(lambda: not link.is_up)
    assert kit.soon(1) == ["A"]


WORKER = textwrap.dedent("""
    import os, signal, sys
    from taskmq import App
    url, namespace, log, doomed = sys.argv[1:]
    app = App(url, namespace=namespace)

    @app.task(name="work", queue="q")
    def work(code, number):
        with open(log, "a") as file:
            print(code, number, file=file, flush=True)
        if doomed and number == 5:
            os.kill(os.getpid(), signal.SIGKILL)

    sys.exit(app.run_worker(concurrency=2))
""")


def test_a_worker_killed_in_an_ordered_partition_breaks_no_order(tmp_path: Path) -> None:
    """The next worker repeats only the running task, and continues in the original order."""
    server, namespace, log = rabbitmq_server(), uuid.uuid4().hex, tmp_path / "log"
    app = App(server.url(), namespace=namespace)
    work = app.ref("work", queue="q")
    app.queue("q").configure(on_dead="continue")
    for number in range(12):
        for code in ("!a", "!b", "!c"):
            work.using(partition=code).enqueue(code, number)

    def start(doomed: str) -> subprocess.Popen[bytes]:
        return subprocess.Popen([sys.executable, "-c", WORKER, server.url(), namespace, str(log), doomed])

    assert start("doomed").wait(60) == -9
    heir = start("")
    until(lambda: all(f"{code} 11" in log.read_text() for code in ("!a", "!b", "!c")), timeout=60)
    heir.terminate()
    assert heir.wait(60) == 0
    for code in ("!a", "!b", "!c"):
        ran = [int(line.split()[1]) for line in log.read_text().splitlines() if line.startswith(code)]
        assert sorted(set(ran)) == list(range(12))
        assert ran == sorted(ran)
        assert len(ran) <= 13, f"{code} repeats more than what ran: {ran}"
    app.store.flush()
    app.close()


def test_result_that_arrives_at_the_timeout_is_passed_on_once(kit, monkeypatch):
    late_results = []

    class CallThatTimesOutWhenDone(BrokerCall):
        def __init__(self, work, *, own_channel, then):
            has_ended = threading.Event()
            super().__init__(work, own_channel=own_channel, then=lambda call: (then(call), has_ended.set()))
            self.done.wait = lambda timeout: not has_ended.wait(timeout)

    def work(channel):
        yield partial(channel.basic_qos, prefetch_count=1)
        return "result"

    link = kit.store._publish_link
    with monkeypatch.context() as patch:
        patch.setattr(connection, "BrokerCall", CallThatTimesOutWhenDone)
        with pytest.raises(OutcomeUnknown):
            link.ask(work, on_late_result=late_results.append)
    assert link.ask(work) == "result"
    assert late_results == ["result"]
