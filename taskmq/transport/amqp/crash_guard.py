"""Wills. Essay: what a broker does when a worker dies with a task that must not simply run again.

An unacknowledged message comes back as it was, however often its worker dies. That is wrong for two: a last attempt,
which never starts twice, and a task that kills whoever runs it. Before such a task starts, its worker leaves a *will*:
a message that says what the task becomes if the worker dies. It lies in a queue of the worker's own, from which the
worker itself takes it, and holds it; then the task's old message is acknowledged. Who ends the task acknowledges the
will. When the worker dies, the will comes back to a queue in which it has outlived its time, and the broker sends it on
by the routing key that it has: to the dead letters, or to the task's line.

A task of an ordered partition would lose its place by that. Where only deaths are to be counted, it keeps its message,
and the will is a mere *notice*, which goes to a queue where the shard's next workers count them.
"""

from __future__ import annotations

import secrets
import threading
from collections.abc import Sequence
from functools import partial
from typing import Any

from pika.channel import Channel

from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import OutcomeUnknown
from taskmq.transport.amqp.acks import Hands
from taskmq.transport.amqp.claims import Held
from taskmq.transport.amqp.connection import PATIENCE, Link
from taskmq.transport.amqp.queue_registry import registered
from taskmq.transport.amqp.records import StoredTask, parcel
from taskmq.transport.amqp.rpc import Steps
from taskmq.transport.amqp.shards import InLane, Notice
from taskmq.transport.amqp.topology import CONSUMER_TIMEOUT, QUORUM, Names

TTL = 100
"""Milliseconds for which a will may lie in its queue. The worker that it belongs to gets it at once."""
UNUSED = 3_600_000
"""Milliseconds after which the queue of a worker that is gone is deleted."""
QUEUE = {
    **QUORUM,
    "x-message-ttl": TTL,
    "x-expires": UNUSED,
    "x-consumer-timeout": CONSUMER_TIMEOUT,
    "x-dead-letter-exchange": "",
    "x-dead-letter-strategy": "at-least-once",
    "x-overflow": "reject-publish",
}


class Wills:
    """The wills of this process, held over its working connection."""

    def __init__(self, working: Link, sending: Link, names: Names) -> None:
        self._working, self._sending = working, sending
        self._names = names
        renew_in_forks(self, Wills._begin)

    def _begin(self) -> None:
        self._news = threading.Condition()
        self._making = threading.Lock()
        self._arrived: dict[str, int] = {}
        """Delivery tags by task, of wills that nobody has taken over yet."""
        self._name = ""
        self._generation = -1

    def leave(self, wills: Sequence[tuple[Held, StoredTask, str]]) -> None:
        """From now on the broker has, for each of these, what the task becomes if we die, and where that goes."""
        tags = self._deposit(wills)
        self._working.ask(partial(self._exchange, [held for held, _, _ in wills], tags), own_channel=False)

    def leave_notices(self, notices: Sequence[tuple[InLane, StoredTask, str]]) -> list[Notice]:
        """The same for tasks that keep their own messages."""
        return [Notice(self._generation, tag) for tag in self._deposit(notices)]

    def _deposit(self, wills: Sequence[tuple[Held, StoredTask, str]]) -> list[int]:
        """The tags by which we hold them."""
        self._prepare()
        self._sending.publish([parcel(task, target, self._name) for _, task, target in wills])
        ids = [task.id for _, task, _ in wills]
        with self._news:
            if not self._news.wait_for(lambda: self._arrived.keys() >= set(ids), PATIENCE):
                raise OutcomeUnknown(f"RabbitMQ has not delivered within {PATIENCE:g} s what was sent to {self._name}")
            return [self._arrived.pop(task_id) for task_id in ids]

    def _exchange(self, tasks: Sequence[Held], tags: Sequence[int], _channel: Channel) -> Steps[None]:
        """Acknowledge the tasks' own messages; the answer comes when the broker has done it."""
        used: set[Hands] = {self._working.hands}
        for held, tag in zip(tasks, tags, strict=True):
            before, held.will = held.will, tag
            held.generation = self._working.generation
            if before is not None:
                self._working.hands.finish([before])
            elif isinstance(held, InLane):
                held.shard.acknowledge(held)
                yield held.shard.after_all
            else:
                held.hands.finish([held.tag])
                used.add(held.hands)
        for hands in used:
            yield hands.flush

    def _prepare(self) -> None:
        """Make this connection's queue, when it is first needed."""
        with self._making:
            self._working.connect(PATIENCE)
            if self._generation == self._working.generation:
                return
            with self._news:
                self._arrived.clear()  # these tags were of an earlier connection
            name = f"{self._names.prefix}.will.{secrets.token_hex(8)}"
            self._working.ask(partial(self._declare, name), own_channel=False)
            self._name, self._generation = name, self._working.generation

    def _declare(self, name: str, channel: Channel) -> Steps[None]:
        yield partial(channel.exchange_declare, name, "fanout", durable=True, auto_delete=True)
        yield partial(channel.queue_declare, name, durable=True, arguments=QUEUE)
        yield partial(channel.queue_bind, name, name)
        yield from registered(channel, self._names)
        channel.basic_qos(prefetch_count=0)
        yield partial(channel.basic_consume, name, self._take)

    def _take(self, _channel: Channel, method: Any, properties: Any, _body: bytes) -> None:
        self._working.hands.take(method.delivery_tag)
        with self._news:
            self._arrived[str(properties.message_id)] = method.delivery_tag
            self._news.notify_all()


__all__ = ["Wills"]
