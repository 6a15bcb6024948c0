"""A broker queue that does not respond harms only its own tasks, and held delays are reported."""

import itertools
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial

import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, OutcomeUnknown, Retry, TransportUnavailable
from taskmq._stores.amqp import claiming as claiming
from taskmq._stores.amqp import claims, connection, held_delays, migrate, policies, queue_probe
from taskmq._stores.amqp.queue_registry import counts
from taskmq._stores.amqp.shards import CONSUME_TIMEOUT, PREFETCH_LIMIT, Shard
from taskmq._stores.amqp.topology import SHARDS, ReadyList, shard_of
from taskmq._stores.base import Claim, IncompleteClaim
from taskmq.cli.main import cli
from tests.stores.sql.helpers import claim
from tests.support.rabbitmq_server import rabbitmq_server, suspend_queues
from tests.support.waiting import until


@pytest.fixture
def open_app():
    return partial(App, rabbitmq_server().url(), namespace=uuid.uuid4().hex)


def read_findings(app, check):
    return [finding.text for finding in app.store.checkup() if finding.check == check]


def test_unresponsive_queue_harms_only_its_own_tasks(open_app, monkeypatch):
    for module in (claims, connection):
        monkeypatch.setattr(module, "PROBE_TIMEOUT", 1.5)
    with closing(open_app()) as app, closing(open_app()) as producer:
        store, started, may_finish = app.store, [], threading.Event()
        work = app.task(name="work", queue="q")(lambda name: started.append(name) or may_finish.wait(60))
        registered, unregistered = (store._names.ready_list(ReadyList("q", priority)) for priority in (5, 6))
        work.using(priority=5).enqueue("waits for its queue")
        store._publish_link.ask(partial(store._queue_registry._declare_steps, {unregistered: "q"}))
        send = producer.ref("work", queue="q")
        send.enqueue("healthy")
        producer.store._queue_registry.have([ReadyList("q", 5)])
        with suspend_queues(registered, unregistered):
            worker = app.worker(queues=["q"], concurrency=4)
            worker.start()
            until(lambda: started == ["healthy"])
            generation = store._work_link.generation
            with pytest.raises(TransportUnavailable, match=f"delete_queue {unregistered}"):
                send.using(priority=6).enqueue("rejected")
            with monkeypatch.context() as patch:
                patch.setattr(producer.store._publish_link, "timeout", 1.0)
                with pytest.raises(OutcomeUnknown):
                    send.using(priority=5).enqueue("unknown")
            send.enqueue("later")
            with pytest.raises(TransportUnavailable, match=f"delete_queue {registered}"):
                send.using(priority=5).enqueue("rejected")
            until(lambda: started == ["healthy", "later"])
            assert [text.split()[3] for text in read_findings(producer, "unresponsive")] == [registered, unregistered]
        until(lambda: "waits for its queue" in started)
        until(lambda: read_findings(producer, "unresponsive") == [])
        assert (store._work_link.generation, started.count("healthy")) == (generation, 1)
        may_finish.set()
        worker.stop()
        worker.join()
        store._delete([unregistered])
        store.flush()


@pytest.mark.parametrize("has_state", [False, True])
def test_drain_waits_for_an_unresponsive_queue(has_state, tmp_path):
    options = {"state": f"sqlite:///{tmp_path}/state.db"} if has_state else {}
    with closing(App(rabbitmq_server().url(**options), namespace=uuid.uuid4().hex)) as app, ExitStack() as stack:
        started = []
        work = app.task(name="work", queue="q")(started.append)
        work.using(priority=5).enqueue("waits for its queue")
        work.enqueue("healthy")
        with suspend_queues(app.store._names.ready_list(ReadyList("q", 5))):
            worker = stack.enter_context(app.worker())
            until(lambda: started == ["healthy"])
            assert not worker.drain(timeout=3)
        assert worker.drain(timeout=60)
        assert started == ["healthy", "waits for its queue"]
        stack.close()
        app.store.flush()


def test_drain_with_idle_poll_ends_when_an_empty_queue_responds(open_app):
    with closing(open_app()) as app, ThreadPoolExecutor(1) as executor, ExitStack() as stack:
        app.task(name="work", queue="q")(print)
        app.store._queue_registry.have([ReadyList("q", 5)])
        with suspend_queues(app.store._names.ready_list(ReadyList("q", 5))):
            worker = stack.enter_context(app.worker(idle_poll="1h"))
            drain = executor.submit(worker.drain, timeout=90)
            with pytest.raises(TimeoutError):
                drain.result(timeout=2 * queue_probe.PROBE_TIMEOUT)
        assert drain.result()
        stack.close()
        app.store.flush()


def test_drain_waits_for_an_unresponsive_shard(open_app, monkeypatch):
    # The first claims time out while they wait for the shards. After CONSUME_TIMEOUT, claims skip the shards.
    monkeypatch.setattr(claiming, "SHARD_SYNC_TIMEOUT", CONSUME_TIMEOUT / 10)
    with closing(open_app()) as app, ExitStack() as stack:
        started = []
        work = app.task(name="work", queue="q")(started.append)
        app.queue("q").configure(on_dead="continue")
        work.using(partition="!order").enqueue("ordered")
        with suspend_queues(*(app.store._names.shard("q", number) for number in range(SHARDS))):
            worker = stack.enter_context(app.worker())
            assert not worker.drain(timeout=2 * CONSUME_TIMEOUT)
        assert worker.drain(timeout=60)
        assert started == ["ordered"]
        stack.close()
        app.store.flush()


@pytest.mark.parametrize("other_handler", [None, "fail", "unknown"])
def test_drain_waits_for_a_shard_that_stops_responding(open_app, other_handler):
    with closing(open_app()) as app, ExitStack() as stack:
        started, may_finish, numbers = [], threading.Event(), list(range(2 * PREFETCH_LIMIT))
        work = app.task(name="work", queue="q")(lambda number: started.append(number) or may_finish.wait(60))
        app.queue("q").configure(on_dead="continue")
        app.task(name="fail", queue="q", retry=Retry(max_attempts=3, base="1h", cap="1h", jitter=False))(lambda: 1 / 0)
        if other_handler:  # this task remains in the shard, and cannot start
            codes = (f"!other-{number}" for number in itertools.count())
            code = next(code for code in codes if shard_of(code) == shard_of("!order"))
            app.ref(other_handler, queue="q", partition=code).enqueue()
        app.enqueue_many(work.using(partition="!order").message(number) for number in numbers)
        worker = stack.enter_context(app.worker())
        until(lambda: started)
        [shard] = [shard for shard in app.store._shards._queues["q"] if shard.buffers]
        until(lambda: sum(len(buffer.messages) for buffer in list(shard.buffers.values())) == PREFETCH_LIMIT)
        with suspend_queues(shard.name):
            may_finish.set()
            assert not worker.drain(timeout=2)
            assert started == [0]  # the broker has not stored its acknowledgement
        assert worker.drain(timeout=60)
        assert started == numbers
        stack.close()
        app.store.flush()


def test_drain_waits_for_tasks_that_a_responsive_shard_has_not_delivered(open_app, monkeypatch):
    with closing(open_app()) as app, ExitStack() as stack:
        started, acknowledgements, numbers = [], [], list(range(2 * PREFETCH_LIMIT))
        work = app.task(name="work", queue="q")(started.append)
        app.queue("q").configure(on_dead="continue")
        app.enqueue_many(work.using(partition="!order").message(number) for number in numbers)
        with monkeypatch.context() as patch:  # the broker delivers no more tasks until the acknowledgements arrive
            patch.setattr(Shard, "acknowledge", lambda *arguments: acknowledgements.append(arguments))
            worker = stack.enter_context(app.worker())
            until(lambda: len(acknowledgements) == PREFETCH_LIMIT)
            assert not worker.drain(timeout=2)
        for arguments in acknowledgements:
            app.store._work_link.do(Shard.acknowledge, *arguments)
        assert worker.drain(timeout=60)
        assert started == numbers
        stack.close()
        app.store.flush()


def test_claims_skip_a_shard_whose_connection_is_refused(open_app, caplog):
    with closing(open_app()) as app:
        store, request = app.store, Claim(queues=["q"], limit=1, worker="w")
        store._queue_registry.have([ReadyList("q", 0)], shards=["q"])
        assert claim(store) == []
        shard = store._shards._queues["q"][0]
        rabbitmq_server().control("set_vhost_limits", '{"max-connections": 0}')
        try:
            store._work_link.do(shard.leave)
            until(lambda: f"cannot connect to RabbitMQ queue {shard.name}" in caplog.text)
            assert store.claim(request) == IncompleteClaim(deliveries=[], more=False)
        finally:
            rabbitmq_server().control("clear_vhost_limits")
        until(lambda: not isinstance(store.claim(request), IncompleteClaim))
        assert caplog.text.count("connection limit (0)") == 1
        store.flush()


def test_drain_ignores_the_unresponsive_queue_of_another_handler(open_app):
    with closing(open_app()) as app:
        started, other_list = [], ReadyList("q", 0, ("other", "1"))
        app.task(name="work", queue="q")(started.append).enqueue("healthy")
        app.store._queue_registry.have([other_list])
        with suspend_queues(app.store._names.ready_list(other_list)), app.worker() as worker:
            assert worker.drain(timeout=30)
        assert started == ["healthy"]
        app.store.flush()


def test_queue_that_stops_responding_does_not_cost_the_connection(open_app, monkeypatch):
    with closing(open_app()) as app:
        store, send = app.store, app.ref("work", queue="q")
        for priority in (5, 5, 0):
            send.using(priority=priority).enqueue()
        claim(store, 1)
        generation = store._work_link.generation
        monkeypatch.setattr(claims, "PROBE_TIMEOUT", 0.1)
        with suspend_queues(store._names.ready_list(ReadyList("q", 5))):
            with monkeypatch.context() as patch:
                patch.setattr(store._work_link, "timeout", 1.0)
                with pytest.raises(OutcomeUnknown):
                    claim(store, 1)
            assert [delivery.priority for delivery in claim(store, 1)] == [0]
            assert store._work_link.generation == generation
        store.flush()


def test_empty_queues_of_every_kind_respond(open_app):
    with closing(open_app()) as app:
        app.store._queue_registry.have([ReadyList("q", 0)], shards=["q"])
        app.ref("work", queue="q", delay=3).enqueue()
        assert [finding for finding in app.store.checkup() if finding.check in ("unresponsive", "delays")] == []
        app.store.flush()


def test_status_and_doctor_show_held_delays(open_app, monkeypatch):
    with closing(open_app()) as app:
        store, send = app.store, app.ref("work", queue="q")
        send.using(delay=100).enqueue()
        assert read_findings(app, "delays") == []
        store._delete([store._names.ready_list(ReadyList("q", 0))])  # as during a restart, the target is missing
        store._queue_registry._declared_queues.add(store._names.ready_list(ReadyList("q", 0)))
        app.enqueue_many(send.using(delay=0.1).message() for _ in range(40))
        monkeypatch.setattr(held_delays, "MARKER_TIMEOUT", 0.5)
        until(lambda: read_findings(app, "delays"))
        arguments = ["status", "--url", app.config.url, "--namespace", app.config.namespace]
        assert f"are held in {store._names.delay_queue(0)}" in CliRunner().invoke(cli, arguments).output
        store.flush()


def test_end_of_a_probe_keeps_the_connection_that_holds_tasks(open_app, monkeypatch, caplog):
    monkeypatch.setattr(queue_probe, "RETRY_INTERVAL", 0.5)
    with closing(open_app()) as app:
        link, has_timer_expired = app.store._work_link, threading.Event()
        link.find_unresponsive([app.store._names.workers])
        generation = link.generation
        link.do(link.loop.call_later, 2 * queue_probe.RETRY_INTERVAL, has_timer_expired.set)
        until(has_timer_expired.is_set)
        assert "unexpected error" not in caplog.text
        assert (link.is_up, link.generation) == (True, generation)
        app.store.flush()


@pytest.mark.parametrize("partition", [None, "!order-1"])
def test_unresponsive_queue_is_not_deleted_or_migrated_as_if_it_were_empty(open_app, partition):
    with closing(open_app()) as app:
        store = app.store
        app.queue("q").configure(on_dead="continue")
        app.ref("work", queue="q").using(partition=partition).enqueue()
        task_queues = store._queue_registry.read().queues["q"].task_queues(store._names, "q")
        [name] = [name for name, count in counts(store._work_link, task_queues).items() if count]
        with suspend_queues(name):
            with pytest.raises(TransportUnavailable, match="its tasks cannot be counted"):
                store.delete_queue("q")
            with pytest.raises(TransportUnavailable, match="its tasks cannot be counted"):
                migrate._move(store._work_link, name, store._names.dead("q"))
        until(lambda: store.stats()[0].ready == 1)
        store.flush()


def test_queue_is_not_deleted_while_its_delayed_task_cannot_be_counted(open_app):
    with closing(open_app()) as app:
        store = app.store
        app.ref("work", queue="q", delay="1h").enqueue()
        delay_queues = [store._names.delay_queue(step) for step in range(store._queue_registry.read().steps)]
        [name] = [name for name, count in counts(store._work_link, delay_queues).items() if count]
        with pytest.raises(ConfigError, match="while tasks of any queue are delayed"):
            store.delete_queue("q")
        with suspend_queues(name), pytest.raises(TransportUnavailable, match="its tasks cannot be counted"):
            store.delete_queue("q")
        assert store.queue_names() == ["q"]
        store.flush()


def test_task_that_a_probe_holds_after_an_election_is_counted(open_app, monkeypatch):
    monkeypatch.setattr(connection, "PROBE_TIMEOUT", 60)
    monkeypatch.setattr(queue_probe, "RETRY_INTERVAL", 60)
    with closing(open_app()) as app, ThreadPoolExecutor(1) as pool:
        store, link = app.store, app.store._work_link
        app.ref("work", queue="q").enqueue()
        name = store._names.ready_list(ReadyList("q", 0))
        monkeypatch.setattr(link, "timeout", 60)
        with monkeypatch.context() as patch:
            patch.setattr("pika.channel.Channel.close", lambda *_: None)  # the probe does not return the task
            with suspend_queues(name):
                deletion = pool.submit(store.delete_queue, "q")
                until(lambda: name in link.probe.asked_at)
            assert deletion.result() is False
        store.flush()


def test_canary_that_is_briefly_unresponsive_is_not_reported_as_a_policy(open_app, monkeypatch):
    monkeypatch.setattr(policies, "ELECTION_TIMEOUT", 60)
    replies = []
    with closing(open_app()) as app, ExitStack() as suspension:
        store = app.store

        def count_and_resume(link, queues):
            replies.append(counts(link, queues))
            suspension.close()
            return replies[-1]

        monkeypatch.setattr(policies, "counts", count_and_resume)
        suspension.enter_context(suspend_queues(store._names.canary))
        assert policies.check_canary(store._publish_link, store._names) == []
        assert replies[0] == {store._names.canary: 0}
        store.flush()
