"""Scan a broker queue, such as the dead letters or the worker registry.

A broker cannot look up a message by id. A scan therefore fetches the messages one by one and requeues those that it
keeps, in their original order.
"""

from __future__ import annotations

import copy
from collections import Counter
from collections.abc import Callable, Collection
from functools import partial

import pika
from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from taskmq.state import TaskState
from taskmq.transport.amqp.broker_clock import last_death
from taskmq.transport.amqp.confirms import OutgoingMessage
from taskmq.transport.amqp.connection import BrokerConnection, has_alarm
from taskmq.transport.amqp.records import EVICTED, StoredTask, decode
from taskmq.transport.amqp.rpc import Steps, get_requests, publish_requests
from taskmq.transport.amqp.topology import MAX_RETURNS

MAX_MESSAGES = 10_000
"""The maximum number of messages that one scan fetches and requeues."""
SCAN_TIMEOUT = 60.0
RENEWAL_BATCH = 16
"""The number of messages that are copied and acknowledged together. Each batch's confirms show that the queue has
applied the previous acknowledgements, so the broker does not delay the next ones (``acks.py``)."""
_COUNTS = ("x-delivery-count", "x-acquired-count")
_POLICY_KEYS = {"expired": "message-ttl", "maxlen": "max-length", "delivery_limit": "delivery-limit"}

MessageFilter = Callable[[bytes, pika.BasicProperties], bool | OutgoingMessage]
"""Returns False to keep a message, True to delete it, or the message that replaces it."""


def scan(link: BrokerConnection, queue: str, select: MessageFilter, enough: Callable[[], bool] = lambda: False) -> int:
    """Pass a queue's messages to ``select``, oldest first. Return the highest delivery count among those kept."""

    def work(channel: Channel) -> Steps[int]:
        get, publish = get_requests(channel), publish_requests(channel)
        yield publish()
        delivery_counts: dict[int, int] = {}
        while not enough() and len(delivery_counts) < MAX_MESSAGES and (reply := (yield get(queue))) is not None:
            method, properties, body = reply
            verdict = select(body, properties)
            if verdict is False:
                delivery_counts[method.delivery_tag] = (properties.headers or {}).get("x-delivery-count", 0)
                continue
            if isinstance(verdict, OutgoingMessage):
                yield publish((verdict.exchange, verdict.key, verdict.body, verdict.properties, True))  # mandatory
            channel.basic_ack(method.delivery_tag)
        for tag in delivery_counts:
            channel.basic_nack(tag, requeue=True)
        yield partial(channel.queue_declare, queue, passive=True)  # the close requeues any messages that remain
        return max(delivery_counts.values(), default=0)

    try:
        return link.ask(work, SCAN_TIMEOUT)
    except ChannelClosedByBroker as error:
        if error.reply_code != 404:  # 404 means that the queue was never created
            raise
        return 0


def _scan_and_renew(
    link: BrokerConnection, queue: str, select: MessageFilter, enough: Callable[[], bool] = lambda: False
) -> None:
    """Scan a queue, then replace its messages by copies if reading them has raised their delivery counts too far."""
    if scan(link, queue, select, enough) >= MAX_RETURNS and not has_alarm(link.settings, f"{queue}@nowhere"):
        link.ask(partial(_renew, queue), SCAN_TIMEOUT)


def _renew(queue: str, channel: Channel) -> Steps[None]:
    """Copy the messages that were returned before. They are at the head of the queue."""
    get, publish = get_requests(channel), publish_requests(channel)
    yield publish()
    replies = []
    while (reply := (yield get(queue))) is not None:
        replies.append(reply)
        if not reply[0].redelivered:
            break
    for start in range(0, len(replies), RENEWAL_BATCH):
        batch = replies[start : start + RENEWAL_BATCH]
        yield publish(*(("", queue, body, copy_of(properties), True) for _, properties, body in batch))
        channel.basic_ack(batch[-1][0].delivery_tag, multiple=True)
    yield partial(channel.queue_declare, queue, passive=True)


def copy_of(properties: pika.BasicProperties) -> pika.BasicProperties:
    """Return the properties for a copy of a delivered message, without its delivery count."""
    copied = copy.copy(properties)
    headers = {name: value for name, value in (properties.headers or {}).items() if name not in _COUNTS}
    copied.headers = headers or None
    return copied


def _dead_letter(body: bytes, properties: pika.BasicProperties) -> StoredTask:
    """Decode a dead letter. If the broker moved an unfinished task here, fill in the reason."""
    task = decode(body)
    if task.ended_at is None and (death := last_death(properties)) is not None:
        policy = _POLICY_KEYS.get(death[0], death[0])
        task.reason, task.ended_at = EVICTED, death[1] * 1_000_000
        task.error = f"RabbitMQ removed the task from its queue because of a policy with {policy}"
    return task


def browse(link: BrokerConnection, queue: str, now: int) -> list[StoredTask]:
    """Return the dead letters in a broker queue, and delete those whose retention has expired."""
    dead_letters: list[StoredTask] = []

    def see(body: bytes, properties: pika.BasicProperties) -> bool:
        task = _dead_letter(body, properties)
        expired = (task.ended_at or now) + task.retention_for(TaskState.FAILED) <= now
        if not expired:
            dead_letters.append(task)
        return expired

    _scan_and_renew(link, queue, see)
    return dead_letters


def count_crashes(link: BrokerConnection, queue: str, now: int) -> Counter[tuple[str, int]]:
    """Count the crash notices in a broker queue, by task id and replay number."""
    return Counter((task.id, task.replays) for task in browse(link, queue, now))


def replay(
    link: BrokerConnection,
    queue: str,
    task_ids: Collection[str],
    republish: Callable[[StoredTask], OutgoingMessage | None] | None,
) -> set[str]:
    """Remove these dead letters, and publish any message that ``republish`` returns. Return the ids found."""
    done: set[str] = set()

    def see(body: bytes, _properties: object) -> bool | OutgoingMessage:
        task = decode(body)
        if task.id not in task_ids or task.id in done:
            return False
        done.add(task.id)
        replacement = None if republish is None else republish(task)
        return True if replacement is None else replacement

    _scan_and_renew(link, queue, see, lambda: len(done) == len(task_ids))
    return done
