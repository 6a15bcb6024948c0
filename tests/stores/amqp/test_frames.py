"""Deliveries reach their consumer however the network splits the frames, including over TLS."""

import uuid
from contextlib import closing
from functools import partial
from typing import Any

import pytest
from pika.frame import Body, Header, Heartbeat, Method
from pika.spec import Basic, BasicProperties

from taskmq import App
from taskmq._stores.amqp.buffers import ReceivedMessage
from taskmq._stores.amqp.connection import BrokerConnection
from taskmq._stores.amqp.records import decode_task
from taskmq._stores.amqp.rpc import Steps
from taskmq._stores.amqp.settings import Settings
from taskmq._stores.registry import open_store
from taskmq.errors import TaskMQError
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.waiting import until

pytestmark = GROUP

MESSAGES: list[tuple[Any, list[bytes]]] = [
    (None, [b"plain"]),
    ({"x-delivery-count": 1}, [b"returned"]),
    (None, [b"in two", b"frames"]),
    (None, []),
    (None, [b"plain again"]),
]
"""Headers, and the frames of the body."""


def _stream(channel: int) -> bytes:
    frames: list[Any] = []
    for tag, (headers, parts) in enumerate(MESSAGES):
        properties = BasicProperties(delivery_mode=2, message_id=str(tag), headers=headers)
        frames.append(Method(channel, Basic.Deliver("me", tag, exchange="", routing_key="q")))
        frames.append(Header(channel, sum(map(len, parts)), properties))
        frames += [*(Body(channel, part) for part in parts), Heartbeat()]
    return b"".join(frame.marshal() for frame in frames)


def test_deliveries_parse_at_any_chunk_boundary() -> None:
    """In pieces of any size each comes once and in order; of whole ones the driver reads only the unusual."""
    heard: list[Any] = []
    by_the_driver: list[bool] = []

    def hear(_: object, method: Any, properties: Any, body: bytes) -> None:
        heard.append((method.delivery_tag, properties.message_id, properties.headers, body))
        by_the_driver.append(method.routing_key is not None)

    def work(channel: Any) -> Steps[int]:
        declared = yield partial(channel.queue_declare, "", exclusive=True)
        yield partial(channel.basic_consume, declared.method.queue, hear, consumer_tag="me")
        yield lambda callback: link.loop.call_later(0, callback)  # not while that answer is read
        data = _stream(channel.channel_number)
        for size in range(1, len(data) + 1):
            for at in range(0, len(data), size):
                channel.connection._on_data_available(data[at : at + size])
        return len(data)

    with closing(BrokerConnection(Settings(rabbitmq_server().url("guest", heartbeat="600")), "test")) as link:
        rounds = link.ask(work, 60)
    assert heard == rounds * [(n, str(n), headers, b"".join(parts)) for n, (headers, parts) in enumerate(MESSAGES)]
    assert by_the_driver[-5:] == [False, True, True, True, False]


def test_requeue_count_is_read_from_headers_of_every_version() -> None:
    """RabbitMQ 4.3 counts all returns in a separate header, from which the epoch is derived."""
    for headers in ({"x-delivery-count": 3}, {"x-acquired-count": 3, "x-delivery-count": 1}):
        assert ReceivedMessage(0, 1, BasicProperties(headers=headers), decode_task(b"", "q"), "q").returns == 3


def test_tasks_go_over_tls() -> None:
    """With the authority in the URL small, large and ordered tasks run; without it the certificate is refused."""
    url = rabbitmq_server().tls_url()
    with pytest.raises(TaskMQError, match="certificate verify failed"):
        open_store(url.partition("?")[0])
    ran: list[str] = []
    with App(url, namespace=uuid.uuid4().hex) as app:
        app.queue("q").configure(on_dead="continue")
        task = app.task(name="work", queue="q")(ran.append)
        app.enqueue_many([task.message("a"), task.message("b" * 200_000), task.using(ordered_by="x").message("c")])
        with app.worker():
            until(lambda: sorted(ran) == ["a", "b" * 200_000, "c"])
        app.store.flush()
