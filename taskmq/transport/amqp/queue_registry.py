"""What there is in a namespace: its queues, their settings, and the lines on the broker that hold their tasks.

AMQP can list nothing, so this is one message in a queue of its own, the *directory*. Whoever takes that message has
it alone until it is given back: so it is its own lock, for a few milliseconds. To change it is to publish the next
revision and then acknowledge the one that was taken; if somebody dies between the two, both lie there, and the next
one keeps the newer. Each change is also told to all workers, by a fanout exchange.

A line is declared and written down before anybody publishes to it, so that no task lies where no worker looks; and
the broker must know it for good by then, see ``registered``.

The exchange is made last. Where it is, there is a directory; where it is not, one client at a time makes both.
"""

from __future__ import annotations

import random
import secrets
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import asdict, fields
from functools import partial
from typing import Any

import msgspec
import pika
from pika.channel import Channel
from pika.exceptions import ChannelClosedByBroker

from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import ConfigError, InvalidArgument, TransportUnavailable
from taskmq.queue import QueueConfig, Rate
from taskmq.transport.amqp.connection import Link
from taskmq.transport.amqp.rpc import Errand, Question, Steps, getting, publishing
from taskmq.transport.amqp.topology import BOUNDED, LAYOUT, MAX_RETURNS, QUORUM, SHARDS, Line, Names, Pair
from taskmq.transport.queue_config import StoredConfig

SHORT_LIVED = {**QUORUM, "x-expires": 60_000}
BUSY = 5.0
"""Seconds to wait for somebody who has the directory's message."""
PAUSE = 0.010
WORN = 100_000
"""In layout 1, the message is published again after this many reads, before it reaches the queue's delivery limit."""

NOT_FOUND, LOCKED = 404, 405
_REPAIR = "exempt the queues ^taskmq\\. from that policy, then run taskmq migrate up"


class _DirectoryEmpty(TransportUnavailable):
    """The directory's message is held by another client, or is gone."""


class _DirectoryMissing(ConfigError):
    """The directory's queue is gone."""


class QueueEntry(msgspec.Struct):
    """A queue. ``config`` None: nobody has configured it.

    ``priorities``  for which it has a line   ``pairs``  for which it has others, by priority
    ``shards``      whether it has ordered partitions   ``dead``  whether it has had dead letters
    """

    config: dict[str, Any] | None = None
    marked: list[str] = []
    priorities: list[int] = []
    pairs: list[tuple[int, str, str]] = []
    shards: bool = False
    dead: bool = False

    def lines(self, queue: str) -> list[Line]:
        """Its lines."""
        plain = [Line(queue, priority) for priority in self.priorities]
        return plain + [Line(queue, priority, (handler, version)) for priority, handler, version in self.pairs]

    def task_queues(self, names: Names, queue: str) -> list[str]:
        """Return the broker queues in which its tasks wait."""
        shards = [names.shard(queue, number) for number in range(SHARDS)] if self.shards else []
        return [*map(names.line, self.lines(queue)), *shards]

    def settings(self) -> StoredConfig:
        """Its settings; fields that this version does not know are dropped."""
        known = {field.name for field in fields(QueueConfig)}
        values = {name: value for name, value in (self.config or {}).items() if name in known}
        try:
            if values.get("rate") is not None:
                values["rate"] = Rate(**values["rate"])
            return StoredConfig(QueueConfig(**values), frozenset(self.marked))
        except (InvalidArgument, TypeError):
            return StoredConfig(QueueConfig())

    def set(self, stored: StoredConfig) -> None:
        """Give it these settings."""
        self.config, self.marked = asdict(stored.config), sorted(stored.marked or ())


class Contents(msgspec.Struct):
    """The directory's message."""

    revision: int = 0
    queues: dict[str, QueueEntry] = {}
    steps: int = 0
    """Of the ladder of delays."""

    def entry(self, queue: str) -> QueueEntry:
        """The entry of a queue, a new one if need be."""
        return self.queues.setdefault(queue, QueueEntry())


Declare = Callable[[Channel], Steps[None]]
"""Work that declares queues of the broker."""

_PERSISTENT = pika.BasicProperties(delivery_mode=2)
_encode = msgspec.json.Encoder().encode
decode = msgspec.json.Decoder(Contents).decode


class Directory:
    """The directory of a namespace, read and changed over one link."""

    def __init__(self, link: Link, names: Names) -> None:
        self._link = link
        self._names = names
        self.layout = 1
        """Until ``read_layout`` is called, the one in which the directory's message is never rejected."""
        self._known: set[str] = set()
        """Names that are declared and written down."""
        renew_in_forks(self, Directory._make_lock)

    def _make_lock(self) -> None:
        self._making = threading.Lock()

    # ── reading and changing ──

    def read(self) -> Contents:
        """The contents as they are now."""
        return self.change(lambda _: False)

    def read_layout(self) -> int:
        """Read which layout the namespace has, and declare later queues in that layout."""
        self.layout = LAYOUT if self.has_marker(self._names.layout) else 1
        return self.layout

    def has_marker(self, exchange: str) -> bool:
        """Return whether an exchange exists."""
        return self._link.ask(partial(_are_there, Channel.exchange_declare, [exchange]))

    def change(self, edit: Callable[[Contents], bool]) -> Contents:
        """Let ``edit`` change the contents, if it says True."""
        return self._change(partial(self._work, edit=edit))

    def _change(self, work: Callable[[Channel], Steps[Contents]]) -> Contents:
        try:
            return self._link.ask(work)
        except ChannelClosedByBroker as error:
            if error.reply_code != NOT_FOUND:
                raise
        self._make()
        try:
            return self._link.ask(work)
        except ChannelClosedByBroker as error:
            if error.reply_code != NOT_FOUND or f"no queue '{self._names.directory}'" not in error.reply_text:
                raise
            raise _DirectoryMissing(
                f"the queue {self._names.directory} is gone: a policy with expires deletes unused queues, with their "
                f"tasks; {_REPAIR}"
            ) from error

    def reading(self, channel: Channel) -> Steps[Contents]:
        """The same as a part of other work."""
        return (yield from self._work(channel, lambda _: False))

    def _work(
        self, channel: Channel, edit: Callable[[Contents], bool], declare: Declare | None = None, new: bool = False
    ) -> Steps[Contents]:
        """``declare``: before; ``new``: that makes something, as far as we know."""
        names, get, publish = self._names, getting(channel), publishing(channel)
        yield partial(channel.exchange_declare, names.news, passive=True)
        if declare is not None:
            yield from declare(channel)
        deadline = time.monotonic() + BUSY
        while (taken := (yield get(names.directory))) is None:
            if time.monotonic() > deadline:
                raise _DirectoryEmpty(
                    f"the queue {names.directory} is empty: another client holds its message, so try again. If the "
                    f"error persists, a policy with message-ttl or delivery-limit removed the message: {_REPAIR}"
                )
            yield _pause(channel, PAUSE * random.uniform(0.5, 1.5))
        while (more := (yield get(names.directory))) is not None:  # somebody died while changing it
            older, taken = sorted((taken, more), key=lambda one: decode(one[2]).revision)
            channel.basic_ack(older[0].delivery_tag)
        method, properties, body = taken
        contents = decode(body)
        changed = edit(contents)
        if declare is not None and (new or changed):  # who has made it may have died, or not have come so far
            yield from registered(channel, names)
        returns = (properties.headers or {}).get("x-delivery-count", 0)
        if changed or returns > WORN:
            contents.revision += 1
            yield publish()
            yield publish(("", names.directory, _encode(contents), _PERSISTENT))
            channel.basic_ack(method.delivery_tag)
            yield publish((names.news, "", _encode(contents)))
        elif returns >= MAX_RETURNS and self.layout == LAYOUT and (yield get(names.relay)) is None:
            # The message comes back through the relay queue with a new count. Publishing would block during an alarm,
            # and RabbitMQ 3.10 cannot dead-letter reliably into the same queue. The get above fails while the relay
            # has no leader; the message would then be stuck on versions before 3.12.
            channel.basic_reject(method.delivery_tag, requeue=False)
        else:
            channel.basic_nack(method.delivery_tag, requeue=True)
        return contents

    # ── making it ──

    def _make(self) -> None:
        """Make the directory, or wait until somebody else has."""
        names, deadline = self._names, time.monotonic() + BUSY
        there = partial(_are_there, Channel.exchange_declare, [names.news])
        with self._making:
            while not self._link.ask(there):
                if take_lock(self._link, names.lock("directory")):
                    try:
                        if not self._link.ask(there):
                            self._link.ask(self._seed)
                    finally:
                        give_lock(self._link, names.lock("directory"))
                elif time.monotonic() > deadline:
                    raise TransportUnavailable(f"another client makes {names.directory} and does not end; try again")
                else:
                    time.sleep(PAUSE * random.uniform(0.5, 1.5))

    def _seed(self, channel: Channel) -> Steps[None]:
        yield partial(channel.queue_delete, self._names.directory)  # an earlier attempt may have left one
        self.layout = LAYOUT
        yield from self._creating(channel, directory=True)
        yield partial(channel.exchange_declare, self._names.layout, "fanout", durable=True)
        yield partial(channel.exchange_declare, self._names.news, "fanout", durable=True)

    def _creating(self, channel: Channel, *, directory: bool) -> Steps[None]:
        """Create the queue of workers and a fresh canary, and with ``directory`` an empty directory."""
        names, publish = self._names, publishing(channel)
        messages = [("", names.canary, b"canary", _PERSISTENT)]
        yield from self._declaring({names.relay: None}, channel)
        if directory:
            yield from self._declaring({names.directory: None}, channel)
            messages.append(("", names.directory, _encode(Contents()), _PERSISTENT))
        yield partial(channel.queue_declare, names.workers, durable=True, arguments=QUORUM)
        yield partial(channel.queue_declare, names.canary, durable=True, arguments=BOUNDED)
        yield partial(channel.queue_purge, names.canary)
        yield from registered(channel, names)
        yield publish()
        yield publish(*messages)

    def repair(self) -> bool:
        """Restore what a policy removed, and return whether the directory's contents were lost.

        The replacement has revision 0. If the old message was merely held by a slow client, the old one prevails.
        """
        try:
            self.read()
            lost = False
        except (_DirectoryEmpty, _DirectoryMissing):
            lost = True
        self.read_layout()
        self._link.ask(partial(self._creating, directory=lost))
        return lost

    # ── lines ──

    def have(self, lines: Iterable[Line] = (), shards: Iterable[str] = (), dead: Iterable[str] = ()) -> None:
        """Make sure that there are these lines, the shards of these queues, and places for their dead letters."""
        writes = {self._names.line(line): (line.queue, partial(_write_line, line)) for line in lines}
        for queue in shards:
            for number in range(SHARDS):
                writes[self._names.shard(queue, number)] = (queue, partial(_write_flag, queue, "shards"))
        missing = {name: queue for name, (queue, _) in writes.items() if name not in self._known}
        # The dead-letter queue comes first, because the others move tasks into it.
        dead = [queue for queue in sorted({*dead, *missing.values()}) if self._names.dead(queue) not in self._known]
        if not missing and not dead:
            return

        def write(contents: Contents) -> bool:
            changes = [writes[name][1](contents) for name in missing]
            return any(changes + [_write_flag(queue, "dead", contents) for queue in dead])

        queues = {**dict.fromkeys(map(self._names.dead, dead)), **missing}
        self.make(queues, partial(self._declaring, queues), write)
        self._known.update(queues)

    def have_unlisted(self, name: str) -> None:
        """Make sure that there is a queue of the broker which holds no tasks, and so need not be written down."""
        if name not in self._known:
            self.make([name], partial(self._declaring, {name: None}), lambda _: False)
            self._known.add(name)

    def make(self, queues: Collection[str], declare: Declare, write: Callable[[Contents], bool]) -> None:
        """Declare these queues of the broker, and write them down; it knows them for good then."""
        new = not self._link.ask(partial(_are_there, Channel.queue_declare, queues))
        self._change(partial(self._work, edit=write, declare=declare, new=new))

    def restoring(self, channel: Channel, lines: Iterable[Line]) -> Steps[None]:
        """Declare deleted queues again, as a part of other work."""
        yield from self._declaring({self._names.line(line): line.queue for line in lines}, channel)
        yield from registered(channel, self._names)

    def _declaring(self, queues: Mapping[str, str | None], channel: Channel) -> Steps[None]:
        """Declare broker queues. Each value is the queue whose waiting tasks the broker queue holds, if any."""
        for name, queue in queues.items():
            arguments = self._names.arguments(name, queue, self.layout)
            yield partial(channel.queue_declare, name, durable=True, arguments=arguments)

    def forget(self, names: Iterable[str] | None = None) -> None:
        """These queues of the broker, or all, may have been deleted."""
        self._known = set() if names is None else self._known - set(names)


def _write_line(line: Line, contents: Contents) -> bool:
    entry = contents.entry(line.queue)
    if line.pair is None:
        place: list[Any] = entry.priorities
        value: Any = line.priority
    else:
        place, value = entry.pairs, (line.priority, *line.pair)
    if value in place:
        return False
    place.append(value)
    return True


def _write_flag(queue: str, flag: str, contents: Contents) -> bool:
    entry = contents.entry(queue)
    if getattr(entry, flag):
        return False
    setattr(entry, flag, True)
    return True


# ── questions ──


def _pause(channel: Channel, seconds: float) -> Question:
    connection: Any = channel.connection
    return lambda callback: connection.ioloop.call_later(seconds, callback)


def registered(channel: Channel, names: Names) -> Steps[None]:
    """Wait until the broker knows for good which queues were declared before.

    RabbitMQ writes down that there is a new quorum queue when the next one is declared, or about a second later. Killed
    before that, it has the queue again, but empty, and it never answers. So one more is declared, and deleted.
    """
    name = f"{names.prefix}.next.{secrets.token_hex(8)}"
    yield partial(channel.queue_declare, name, durable=True, arguments=SHORT_LIVED)
    # Deleting takes 5 s while a node is down, so it gets a channel that nothing waits for.
    Errand(partial(_delete, name), then=lambda _: None).begin(channel.connection, channel)


def _are_there(declare: Callable[..., object], names: Iterable[str], channel: Channel) -> Steps[bool]:
    """Whether the broker has all of these queues, or exchanges."""
    try:
        for name in names:
            yield partial(declare, channel, name, passive=True)
    except ChannelClosedByBroker as error:
        if error.reply_code == NOT_FOUND:
            return False
        raise
    return True


def _delete(queue: str, channel: Channel) -> Steps[None]:
    yield partial(channel.queue_delete, queue)


def _declare_lock(queue: str, channel: Channel) -> Steps[bool]:
    try:
        yield partial(channel.queue_declare, queue, exclusive=True)
    except ChannelClosedByBroker as error:
        if error.reply_code == LOCKED:
            return False
        raise
    return True


def take_lock(link: Link, name: str) -> bool:
    """Take a named lease, which its connection has until it ends: a queue that only one connection can have."""
    return link.ask(partial(_declare_lock, name))


def give_lock(link: Link, name: str) -> None:
    """Give it back."""
    link.ask(partial(_delete, name))


def counts(link: Link, queues: Iterable[str], *, consumers: bool = False) -> dict[str, int]:
    """How many messages, or consumers, wait in these queues of the broker, as far as they exist."""
    found: dict[str, int] = {}
    left = list(queues)

    def count(channel: Channel) -> Steps[None]:
        while left:
            name = left.pop()
            try:
                answer = yield partial(channel.queue_declare, name, passive=True)
            except ChannelClosedByBroker as error:
                if error.reply_code == NOT_FOUND:
                    return
                raise
            found[name] = answer.method.consumer_count if consumers else answer.method.message_count

    while left:
        link.ask(count)
    return found


__all__ = ["Contents", "Directory", "Pair", "QueueEntry", "counts", "decode", "give_lock", "registered", "take_lock"]
