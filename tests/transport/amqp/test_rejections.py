"""Publishing after the broker has rejected a message with ``basic.nack``."""

from __future__ import annotations

import uuid
from contextlib import ExitStack, closing
from functools import partial

import pytest

from taskmq.errors import OutcomeUnknown, StoreFull
from taskmq.transport.amqp.confirms import PendingBatch
from taskmq.transport.amqp.connection import BrokerConnection, message
from taskmq.transport.amqp.queue_registry import acquire_lock
from taskmq.transport.amqp.settings import Settings
from taskmq.transport.amqp.topology import QUORUM
from tests.sizes import extended
from tests.support.rabbitmq_server import GROUP, RabbitServer, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP

ALWAYS_FULL = {"x-max-length": 0, "x-overflow": "reject-publish"}


def connect(server):
    """Return a context manager for a connection to this node only."""
    return closing(BrokerConnection(Settings(f"amqp://app:app@127.0.0.1:{server.port}/"), "test"))


def declare_queue(link, arguments):
    name = f"taskmq.{uuid.uuid4().hex}"

    def declare(channel):
        yield partial(channel.queue_declare, name, durable=True, arguments=arguments)

    link.ask(declare)
    return name


def try_publish(link, queue):
    try:
        return not link.publish([message(queue, b"", "id")])
    except (StoreFull, OutcomeUnknown):
        return False


@extended
def test_publishing_resumes_while_the_former_leader_is_down():
    """The connection first publishes to the queue when its leader is down and no majority can elect another."""
    with ExitStack() as stack:
        nodes = []
        for _ in range(3):
            nodes.append(RabbitServer(nodes))
            stack.callback(nodes[-1].stop)
        leader, follower, survivor = nodes
        with connect(leader) as leader_link:
            queue = declare_queue(leader_link, QUORUM)
            assert try_publish(leader_link, queue)
        link = stack.enter_context(connect(survivor))
        link.connect()

        follower.freeze(True)
        leader.kill()
        assert not try_publish(link, queue)
        follower.freeze(False)

        until(lambda: try_publish(link, queue))


def replace_channel(link, full_queue):
    """Publish to a full queue until the connection uses another channel."""
    channel = link._publisher._channel
    until(lambda: not try_publish(link, full_queue) and link._publisher._channel is not channel)


def test_replacing_the_channel_keeps_locks_and_leaks_no_channel():
    lock = f"taskmq.{uuid.uuid4().hex}"
    with connect(rabbitmq_server()) as link, connect(rabbitmq_server()) as other_link:
        link.connect()
        free_channels = link.connection.free_channels
        full_queue, queue = declare_queue(link, ALWAYS_FULL), declare_queue(link, QUORUM)
        assert acquire_lock(link, lock)

        for _ in range(3):
            replace_channel(link, full_queue)
            rejected = []
            messages = [message(name, b"", name) for name in (queue, full_queue, "missing")]
            assert link.publish(messages, rejected) == {"missing"}
            assert rejected == [messages[1]]

        assert not acquire_lock(other_link, lock)
        until(lambda: free_channels - link.connection.free_channels <= 2)  # the current channel and its replacement


def test_unconfirmed_batch_postpones_the_replacement():
    with connect(rabbitmq_server()) as link:
        full_queue, queue = declare_queue(link, ALWAYS_FULL), declare_queue(link, QUORUM)
        publisher, batches = link._publisher, [PendingBatch([message(queue, b"", "id")]) for _ in range(2)]
        assert not try_publish(link, full_queue)
        until(lambda: publisher._replacement)

        def publish_around_the_replacement():
            replacement, publisher._replacement = publisher._replacement, None
            publisher.publish(batches[0])
            publisher._on_replacement_ready(replacement)
            publisher.publish(batches[1])

        link.do(publish_around_the_replacement)
        until(lambda: all(batch.done.is_set() for batch in batches))
        assert publisher._channel is link.channel
        assert try_publish(link, queue)
        assert publisher._channel is not link.channel


def test_connection_recovers_when_the_broker_closes_the_replacement():
    with connect(rabbitmq_server()) as link:
        full_queue, queue = declare_queue(link, ALWAYS_FULL), declare_queue(link, QUORUM)
        replace_channel(link, full_queue)

        with pytest.raises(OutcomeUnknown, match="NOT_FOUND"):
            link.publish([message(queue, b"", "id", exchange="taskmq.missing")])
        assert try_publish(link, queue)
