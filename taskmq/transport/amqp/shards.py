"""Ordered partitions. Essay: how order survives kills.

The ordered partitions of a queue are spread over ``SHARDS`` queues of the broker, each with a *single active consumer*:
one worker gets all of it, in order, and the others wait in line. In the worker each partition is a *lane*, of which one
task runs at a time. What was pushed stays unacknowledged until it has ended; so a retry keeps its place, and when the
worker dies, all goes in the old order to the next consumer, before anything newer.

Three rules, each learnt from a broken order:

* *Never leave politely.* After ``basic.cancel``, ``channel.close`` or ``connection.close`` the next consumer is served
  before what was unacknowledged here has returned. After a dropped socket it is not. So each shard has a connection of
  its own, and is given away by dropping that.
* *One window for all consumers, for ever.* What returns is served first; a consumer with a smaller window would take a
  part of it, and what it returns would stand behind the rest.
* *One connection a shard.* A second one that was forgotten swallows messages.

Sharing. The first worker gets all shards. About once a second each compares how many it works on with its share; if it
has more, it starts nothing new in one of them, lets what runs there end, drops the socket and queues up again. It does
the same with a shard that has something to do while all its hands are full, or whose tasks it cannot run. It keeps one
in which a last attempt waits to go on: the broker has only the will of that (``crash_guard.py``), and no place in the
line.

All of this belongs to the I/O thread; what others touch, lanes, is under the lock of ``claims.py``.
"""

from __future__ import annotations

import itertools
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from functools import partial
from typing import Any, NamedTuple

import pika
from pika.adapters.select_connection import SelectConnection
from pika.channel import Channel

from taskmq.transport.amqp.channels import ConsumerChannel
from taskmq.transport.amqp.claims import Held
from taskmq.transport.amqp.connection import Link, drop
from taskmq.transport.amqp.records import received
from taskmq.transport.amqp.topology import QUORUM, SHARDS, Names, Pair
from taskmq.transport.amqp.worker_registry import Waiting

WINDOW = 64
"""Unacknowledged messages of a shard: the same for every consumer, in every version of this program."""
CLAIMS = 20
"""Bits of an epoch that count claims between two returns of a message."""
PATIENCE = 1.0
"""Seconds for which a worker that asks for nothing keeps a shard that has something to do."""
MAX_BALANCING_RETURNS = 5
"""A shard is not handed over for load balancing once one of its messages has been returned this often. Each handover
counts against the ``delivery-limit`` that a policy may set."""
DEAF = 5.0
"""Seconds after which nobody waits for a shard that has not answered."""
FOREIGN = 5.0
"""Seconds for which a worker keeps a shard in which it can run nothing; longer each time, for perhaps nobody can."""
LONGEST_FOREIGN = 300.0
MOST_FOREIGN = 10
"""Most partitions that a worker names because it cannot run what is next there."""
AGAIN, AWAY = 0.05, 0.25
"""Seconds until a shard's connection is made again: at once, and while the broker is away."""

_turns = itertools.count()


class Notice(NamedTuple):
    """What tells of our death while a task is handed out (``crash_guard.py``): its tag on one of the working
    connections.
    """

    generation: int
    tag: int


class InLane(Held):
    """A message of a shard, in its lane until it has ended."""

    __slots__ = ("claims", "life", "notice", "shard")

    def __init__(self, shard: Shard, tag: int, properties: pika.BasicProperties, body: bytes) -> None:
        super().__init__(0, tag, properties, received(body, shard.queue), shard.name)
        self.shard = shard
        self.life = shard.life
        self.claims = 0
        self.notice: Notice | None = None


class Lane:
    """A partition: its tasks in order, whether the first one runs, and until when (monotonic) it waits."""

    __slots__ = ("busy", "line", "turn", "until")

    def __init__(self) -> None:
        self.line: deque[InLane] = deque()
        self.busy = False
        self.turn = next(_turns)
        """Among lanes of one priority, the lowest number goes next, whichever queue and shard they are in."""
        self.until = 0.0


class Shard:
    """One of the broker's queues with ordered partitions, and our connection to it."""

    def __init__(self, link: Link, queue: str, name: str, news: threading.Condition) -> None:
        self.queue = queue
        self.name = name
        self.life = 0
        """Counts connections, so that what came over an earlier one is known to be lost."""
        self.lanes: dict[str, Lane] = {}
        self.leaving = False
        self.paused = False
        self.closed = False
        self.deaths: Counter[tuple[str, int]] | None = None
        """Of the workers before us, by task and replay; None: nobody has asked."""
        self.foreign_since: float | None = None
        self.foreign_for = FOREIGN
        self._link = link
        self._news = news
        self._channel: Channel | None = None
        self._connection: SelectConnection | None = None
        self._ready = False
        self._asked = time.monotonic()
        """When it began to connect."""
        self._waiting: list[Callable[..., object]] = []

    def open(self) -> None:
        """Queue up at the end of the shard's consumers."""
        link = self._link
        if self.closed:
            return
        if not link.is_up or link.node is None:
            link.loop.call_later(AWAY, self.open)
            return
        self.leaving, self.foreign_since, self._asked = False, None, time.monotonic()

        def over(connection: SelectConnection, why: object) -> None:
            if self._connection is connection:  # both "it did not open" and "it is closed" may be told
                self._forget()
                link.loop.call_later(AGAIN, self.open)

        self._connection = link.join(lambda connection: connection.channel(on_open_callback=self._opened), over)

    def _opened(self, channel: Channel) -> None:
        if channel.connection is not self._connection:
            drop(channel.connection)
            return
        self._channel = channel
        # The queue was deleted, or a task has taken longer than the broker's patience.
        channel.add_on_close_callback(lambda *_: self._renew_later(channel))
        channel.add_on_cancel_callback(lambda *_: self._renew(channel))
        channel.basic_qos(prefetch_count=WINDOW)
        channel.basic_consume(self.name, partial(self._arrived, self.life), callback=self._consumes)

    def timed_out(self) -> bool:
        """Return whether the broker has left the request to consume unanswered, as it may during a leader election."""
        return self._channel is not None and not self._ready and time.monotonic() - self._asked > DEAF

    def _consumes(self, _answer: object) -> None:
        self._ready = True
        waiting, self._waiting = self._waiting, []
        for told in waiting:
            self.after_all(told)

    def after_all(self, callback: Callable[..., Any]) -> None:
        """Call this when all has arrived that the broker has sent so far."""
        if not self._ready and time.monotonic() - self._asked > DEAF:
            callback(None)  # it does not answer
        elif self._channel is None or not self._ready:
            self._waiting.append(callback)
        else:
            self._channel.basic_qos(prefetch_count=WINDOW, callback=callback)

    def _arrived(
        self, life: int, _channel: Channel, method: Any, properties: pika.BasicProperties, body: bytes
    ) -> None:
        if life != self.life:
            return
        held = InLane(self, method.delivery_tag, properties, body)
        with self._news:
            self.lanes.setdefault(held.task.partition or "", Lane()).line.append(held)
            self._news.notify_all()

    def _forget(self) -> None:
        """What came over this connection is not ours any more."""
        self._connection = self._channel = None
        self._ready = False
        with self._news:
            self.life += 1
            held = [one for lane in self.lanes.values() for one in lane.line]
            self.lanes.clear()
            self.deaths = None
            notices = [one.notice for one in held if one.notice is not None]
        for generation, tag in notices:
            if self._link.channel is not None and generation == self._link.generation:
                self._link.hands.drop(tag)
        for one in held:
            if one.will is not None and self._link.channel is not None and one.generation == self._link.generation:
                self._link.hands.drop(one.will)  # the shard does not know it any more

    def _renew_later(self, channel: Channel) -> None:
        self._link.loop.call_later(AWAY, partial(self._renew, channel))

    def _renew(self, channel: Channel) -> None:
        if channel is self._channel:
            self.leave()

    def leave(self) -> None:
        """Give the shard away, and queue up again at its end."""
        connection, channel = self._connection, self._channel
        self._forget()
        if connection is not None:
            self._link.dismiss(connection, channel)
        self._link.loop.call_later(AGAIN, self.open)

    def acknowledge(self, held: InLane) -> None:
        """The broker may forget it."""
        if held.life == self.life and self._channel is not None and self._channel.is_open:
            self._channel.basic_ack(held.tag)

    def end(self, tasks: Sequence[InLane]) -> None:
        """These are over. The next ones start when the broker has heard that: else a kill could repeat these."""
        for held in tasks:
            if held.will is None:
                self.acknowledge(held)
        if self._channel is not None and self._channel.is_open:
            self._channel.basic_qos(prefetch_count=WINDOW, callback=lambda _: self._ended(tasks))

    def _ended(self, tasks: Sequence[InLane]) -> None:
        with self._news:
            for held in tasks:
                if self.owns(held):
                    self._finish(held)
            self._news.notify_all()

    # ── under the lock ──

    def idle(self) -> bool:
        """Whether nothing of it runs here."""
        return not any(lane.busy for lane in self.lanes.values())

    def is_bound(self) -> bool:
        """Whether a task waits here that has a will: it would be dead if the shard were given away."""
        return any(lane.line[0].will is not None for lane in self.lanes.values() if lane.line and not lane.busy)

    def most_returns(self) -> int:
        """Return the highest delivery count among the messages held here."""
        return max((held.returns for lane in self.lanes.values() for held in lane.line), default=0)

    def heads(self, now: float) -> Iterator[Lane]:
        """Lanes of which something may start."""
        if not self.leaving and not self.paused:
            for lane in self.lanes.values():
                if lane.line and not lane.busy and lane.until <= now:
                    yield lane

    def owns(self, held: InLane) -> bool:
        """Whether it is in our hands still, and runs."""
        lane = self.lanes.get(held.task.partition or "")
        return held.life == self.life and lane is not None and lane.busy and lane.line[0] is held

    def release(self, held: InLane, delay: int) -> None:
        """It stays first in its lane, which waits so many microseconds."""
        lane = self.lanes[held.task.partition or ""]
        lane.busy, lane.until = False, time.monotonic() + delay / 1e6
        self.leaving = self.leaving and held.will is None
        self._news.notify_all()

    def _finish(self, held: InLane) -> None:
        """The next one of its lane may start."""
        lane = self.lanes[held.task.partition or ""]
        lane.line.popleft()
        lane.busy, lane.until = False, 0.0
        if not lane.line:
            del self.lanes[held.task.partition or ""]


class Shards:
    """The shards of all queues that this process takes tasks from."""

    def __init__(self, link: Link, names: Names, news: threading.Condition) -> None:
        self._link = link
        self._names = names
        self._news = news
        self._queues: dict[str, list[Shard]] = {}
        self._asked = time.monotonic()
        self._enrolled: set[str] = set()
        """Queues of whose workers this one is counted."""
        self._balancing = False

    def _all(self) -> list[Shard]:
        return [shard for shards in list(self._queues.values()) for shard in shards]

    # ── on the I/O thread ──

    def lost(self) -> None:
        """The working connection is gone, over which workers are counted."""
        self._enrolled.clear()

    def serve(self, queues: Collection[str], paused: Collection[str] = ()) -> None:
        """Take ordered partitions of these queues, and of no others; of those that are paused, what runs may end."""
        for queue in self._queues.keys() - set(queues):
            self._close(queue)
        with self._news:
            for shard in self._all():
                shard.paused = shard.queue in paused
            self._news.notify_all()
        self._close_paused()
        for queue in set(queues).difference(self._queues, paused):
            shards = [Shard(self._link, queue, self._names.shard(queue, n), self._news) for n in range(SHARDS)]
            random.shuffle(shards)
            self._queues[queue] = shards
            for shard in shards:
                shard.open()
        if self._link.channel is None:
            return
        for queue in self._queues.keys() - self._enrolled:
            self._enrolled.add(queue)
            name = self._names.members(queue)
            consumers = self._link.consumers.of(name)
            consumers.when_open(partial(_enroll, consumers, name))
        if self._queues and not self._balancing:
            self._balancing = True
            self._balance_later()

    def _close(self, queue: str) -> None:
        for shard in self._queues.pop(queue):
            shard.closed = True
            shard.leave()

    def _close_paused(self) -> None:
        for queue, shards in list(self._queues.items()):
            with self._news:
                over = all(shard.paused and shard.idle() and not shard.is_bound() for shard in shards)
            if over:
                self._close(queue)

    def _balance_later(self) -> None:
        self._link.loop.call_later(random.uniform(0.5, 1.0), self._balance)

    def _balance(self) -> None:
        self._close_paused()
        if not self._queues:
            self._balancing = False
            return
        self._balance_later()
        for shard in self._all():
            with self._news:
                over = shard.leaving and shard.idle()
            if over or shard.timed_out():
                shard.leave()
        for queue, shards in self._queues.items():
            if self._link.channel is not None and any(shard.lanes for shard in shards):
                name = self._names.members(queue)
                channel = self._link.consumers.of(name).channel
                if channel.is_open:
                    channel.queue_declare(name, durable=True, arguments=QUORUM, callback=partial(self._counted, queue))

    def _counted(self, queue: str, answer: Any) -> None:
        """So many workers want this queue's partitions."""
        workers = answer.method.consumer_count
        if workers < 2:
            return
        now = time.monotonic()
        with self._news:
            mine = [shard for shard in self._queues.get(queue, ()) if shard.lanes and not shard.leaving]
            free = [shard for shard in mine if not shard.is_bound()]
            movable = [shard for shard in free if shard.most_returns() < MAX_BALANCING_RETURNS]
            if len(mine) > -(-SHARDS // workers) and movable:
                random.choice(movable).leaving = True
            for shard in free:
                waits = any(True for _ in shard.heads(now))
                foreign = shard.foreign_since is not None and now - shard.foreign_since > shard.foreign_for
                saturated = now - self._asked > PATIENCE and shard in movable
                if waits and shard.idle() and (foreign or saturated):
                    shard.leaving = True
                    if foreign:
                        shard.foreign_for = min(2 * shard.foreign_for, LONGEST_FOREIGN)

    def end(self, tasks: Sequence[InLane]) -> None:
        """Tell the broker that these are over, each by its shard's connection."""
        for shard in {held.shard for held in tasks}:
            shard.end([held for held in tasks if held.shard is shard])

    def after_all(self, queues: Collection[str], callback: Callable[..., object]) -> None:
        """Call this when all of these queues has arrived that the broker has sent so far."""
        shards = [shard for queue in queues for shard in self._queues.get(queue, ())]
        left = len(shards)

        def told(_: object) -> None:
            nonlocal left
            left -= 1
            if not left:
                callback()

        for shard in shards:
            shard.after_all(told)

    # ── under the lock, on the threads of workers ──

    def serve_any(self, queues: Collection[str]) -> bool:
        """Whether any of these queues has ordered partitions that are claimed here."""
        return any(queue in self._queues for queue in queues)

    def ask(self) -> None:
        """Somebody looks for work."""
        self._asked = time.monotonic()

    def best(self, queues: Collection[str], can: Callable[[Pair], bool]) -> int | None:
        """The priority of the most urgent task that may start; None: none may."""
        now = time.monotonic()
        shards = (shard for queue in queues for shard in self._queues.get(queue, ()))
        heads = (lane.line[0].task for shard in shards for lane in shard.heads(now))
        return max((task.priority for task in heads if can((task.handler, task.version))), default=None)

    def take(self, queues: Collection[str], limit: int, can: Callable[[Pair], bool]) -> list[InLane]:
        """The first tasks of so many partitions, the more urgent ones first."""
        now = time.monotonic()
        found: list[Lane] = []
        for queue in queues:
            for shard in self._queues.get(queue, ()):
                heads = list(shard.heads(now))
                able = [lane for lane in heads if can((lane.line[0].task.handler, lane.line[0].task.version))]
                found += able
                if able or not heads:
                    shard.foreign_since = None
                    shard.foreign_for = FOREIGN if able else shard.foreign_for
                elif shard.foreign_since is None:
                    shard.foreign_since = now
        found.sort(key=lambda lane: (-lane.line[0].task.priority, lane.turn))
        taken = []
        for lane in found[:limit]:
            lane.busy, lane.turn = True, next(_turns)
            held = lane.line[0]
            held.claims += 1
            taken.append(held)
        return taken

    def foreign(self) -> list[Waiting]:
        """Ordered partitions whose next tasks nobody here can run."""
        shards = [(queue, shard) for queue, shards in self._queues.items() for shard in shards]
        return [
            Waiting(queue, code, lane.line[0].task.handler)
            for queue, shard in shards
            if shard.foreign_since is not None
            for code, lane in shard.lanes.items()
            if lane.line and not lane.busy
        ][:MOST_FOREIGN]

    def due(self) -> float | None:
        """When the next delay in a lane is over (monotonic)."""
        now = time.monotonic()
        times = (lane.until for shard in self._all() for lane in shard.lanes.values() if lane.line and not lane.busy)
        return min((until for until in times if until > now), default=None)


def _enroll(consumers: ConsumerChannel, name: str) -> None:
    """Consume the empty queue ``name``, so that its consumer count includes this worker."""
    channel = consumers.channel

    def consume(_answer: object) -> None:
        channel.basic_consume(name, lambda *_: None)

    channel.queue_declare(name, durable=True, arguments=QUORUM, callback=consume)


__all__ = ["InLane", "Notice", "Shards"]
