"""Consumers are stopped by closing their channels. A broker can strand the tasks of a cancelled consumer."""

import threading
import time
import uuid
from collections import defaultdict
from contextlib import closing

import pytest
from pika import spec

from taskmq import App
from taskmq._stores.amqp.claims import LARGE_CLAIM
from taskmq._stores.amqp.connection import RESERVED_CHANNELS
from taskmq._stores.amqp.consumer import REQUEUE_TIME, Consumer
from taskmq._stores.amqp.frames import QuickConnection
from taskmq._stores.base import Wait
from taskmq.errors import TransportUnavailable
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP


@pytest.fixture
def frames(monkeypatch):
    """Record the deliveries to consumers and the methods sent, in order, for each connection and channel number."""
    frames_by_channel = defaultdict(list)
    send_method, take = QuickConnection._send_method, Consumer.take

    def record_method(connection, channel_number, method, content=None):
        frames_by_channel[connection, channel_number].append(method)
        send_method(connection, channel_number, method, content)

    def record_delivery(consumer, tag):
        channel = consumer._channel
        frames_by_channel[channel.connection, channel.channel_number].append(spec.Basic.Deliver(delivery_tag=tag))
        take(consumer, tag)

    monkeypatch.setattr(QuickConnection, "_send_method", record_method)
    monkeypatch.setattr(Consumer, "take", record_delivery)
    return frames_by_channel


def unacknowledged_at_cancels(frames):
    """Return, for each basic.cancel, the delivery tags that were still unacknowledged after the next frame."""
    unacknowledged, previous, results = set(), None, []
    for frame in [*frames, None]:
        if isinstance(frame, spec.Channel.Open):
            unacknowledged = set()
        elif isinstance(frame, spec.Basic.Deliver):
            unacknowledged.add(frame.delivery_tag)
        elif isinstance(frame, spec.Basic.Ack):
            unacknowledged -= set(range(frame.delivery_tag + 1)) if frame.multiple else {frame.delivery_tag}
        if isinstance(previous, spec.Basic.Cancel):
            results.append(set(unacknowledged))
        previous = frame
    return results


def test_consumer_with_an_unfinished_task_is_never_cancelled(frames):
    with closing(App(rabbitmq_server().url(), namespace=uuid.uuid4().hex)) as app:
        started, finished, release = [], [], threading.Semaphore(0)

        @app.task(name="work")
        def work(number, slow=False):
            started.append(number)
            if slow:
                assert release.acquire(timeout=60)
            finished.append(number)

        def finish_slow_tasks(total):
            release.release(2)
            until(lambda: len(finished) == total)

        work.enqueue(0)
        with app.worker(concurrency=2):
            until(lambda: finished)
            for number in (1, 2):  # an idle worker becomes busy
                work.enqueue(number, slow=True)
                until(lambda number=number: number in started)
            work.enqueue(3)
            finish_slow_tasks(4)
            # A prefetching worker meets slow tasks.
            app.enqueue_many([work.message(number, slow=number in (400, 401)) for number in range(4, 500)])
            until(lambda: {400, 401} <= set(started))
            until(lambda: app.queue("default").stats().ready == 500 - len(started))
            finish_slow_tasks(500)
            work.enqueue(500, slow=True)  # a worker stops while a task runs
            until(lambda: 500 in started)
            threading.Timer(0.3, release.release).start()
        app.store.flush()
    assert sorted(finished) == list(range(501))
    assert any(isinstance(frame, spec.Basic.Deliver) for channel in frames.values() for frame in channel)
    assert not [tags for channel in frames.values() for tags in unacknowledged_at_cancels(channel) if tags]


def claim_with_prefetch(kit, count):
    """Enqueue ``count`` tasks and claim the first of them, so that the others are buffered. Return their names."""
    names = [str(number) for number in range(count)]
    kit.enqueue(*names)
    claimed = kit.claim(LARGE_CLAIM + 1)
    return claimed, [name for name in names if name not in claimed]


def test_prefetched_tasks_return_while_claimed_tasks_run(kit):
    claimed, buffered = claim_with_prefetch(kit, 60)
    other_worker = kit.open()
    assert sorted(kit.soon(len(buffered), store=other_worker, batch_size=1)) == sorted(buffered)
    kit.ack(*claimed[1:])
    kit.store.close()  # the broker treats this as a crash of the worker that runs the first task
    kit.store = other_worker
    assert kit.soon(1) == claimed[:1]
    assert not other_worker.wait(Wait(queues=["q"], timeout=0.5))


def test_alarm_delays_the_return_of_prefetched_tasks_and_repeats_none(kit, monkeypatch):
    server, store = rabbitmq_server(), kit.store
    kit.enqueue("last attempt", max_attempts=1)  # its crash guard creates the queues that guards need
    kit.start(*kit.claim())
    kit.ack("last attempt")
    names = [str(number) for number in range(60)]
    kit.enqueue(*names)
    monkeypatch.setattr(store._publish_link, "timeout", 0.3)
    server.alarm("memory", True)
    try:
        claimed = kit.claim(LARGE_CLAIM + 1)
        until(lambda: store._publish_link.is_blocked, "the worker does not try to publish crash guards")
        time.sleep(0.6)  # longer than the timeout of that enqueue
        kit.ack(*claimed[1:])
    finally:
        server.alarm("memory", False)
    monkeypatch.setattr(store._publish_link, "timeout", 10.0)
    other_worker = kit.open()
    buffered = kit.soon(len(names) - len(claimed), store=other_worker, batch_size=1)
    assert sorted(claimed + buffered) == sorted(names)
    kit.ack(claimed[0])
    store.close()
    assert not other_worker.wait(Wait(queues=["q"], timeout=1.0)), "a crash guard repeated a finished task"


def test_last_attempt_does_not_start_if_its_connection_is_lost_before_its_guard(kit, monkeypatch):
    store = kit.store
    kit.enqueue("A", max_attempts=1)
    kit.claim()
    prepare = store._crash_guards._prepare

    def reconnect_and_prepare():
        generation = store._work_link.generation
        store._work_link.do(store._work_link.renew)
        until(lambda: store._work_link.generation > generation and store._work_link.is_up)
        prepare()

    with monkeypatch.context() as patch:
        patch.setattr(store._crash_guards, "_prepare", reconnect_and_prepare)
        with pytest.raises(TransportUnavailable, match="delivers its tasks again"):
            kit.start("A")
    assert kit.soon(1) == ["A"]


def test_claims_pause_while_a_retired_consumer_returns_tasks(kit, monkeypatch):
    kit.enqueue("A")
    kit.ack(*kit.claim())
    monkeypatch.setattr(kit.store._claims, "_is_returning", lambda accepts: True)
    end, claims = time.monotonic() + REQUEUE_TIME, 0
    while time.monotonic() < end:
        assert kit.request_claim().more
        claims += 1
    assert claims <= 6


@pytest.mark.parametrize("consumer_channels", [0, 3])
def test_worker_polls_when_the_connection_has_no_channel_left(kit, consumer_channels):
    store = kit.store
    for node in store._settings.nodes:
        node.channel_max = RESERVED_CHANNELS + 2 + consumer_channels
    producer = kit.open()
    for round_name in ("backlog", "idle"):
        names = [f"{round_name} {priority}" for priority in range(10)]
        for priority, name in enumerate(names):
            kit.enqueue(name, priority=priority, store=producer)
        assert sorted(kit.soon(10)) == names
        kit.ack(*names)
        assert kit.claim(LARGE_CLAIM + 1) == []
    kit.enqueue("least urgent", store=producer)
    assert store.wait(Wait(queues=["q"], timeout=20))
    assert kit.soon(1) == ["least urgent"]
    assert store._work_link.generation == 2, "the connection was lost"
