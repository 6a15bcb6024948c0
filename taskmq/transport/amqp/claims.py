"""Which unpartitioned task is next for this process. Essay: pull, or be pushed.

The lines of the queues stand in the order of their priorities, and a claim *walks* them from the top until it has
enough. There are two ways to know what a line has. ``basic.get`` asks for one task; it keeps nothing from others, but
each is a write to the broker's log. A consumer is pushed what comes, so its line needs no asking, and an idle worker
hears of new work; but what lies here nobody else can start.

So a claim leaves consumers where it found nothing, and ends those on lines that had something, once it has enough. An
idle worker has one on each line; one that works off a backlog asks that line, and hears of more urgent tasks by itself.

Among tasks that take less than a few milliseconds a round trip is dear. After ``BRISK`` claims at full speed, consumers
have three times the credit that a claim asks for, and claims are served from what lies here, highest line first. Such a
claim says when it may have left something. One that finds nothing is sure: it has asked each line of which it was not
known that all it had was here.

What lies here while nobody takes it would be late: after ``HOLD`` seconds it goes back, and all consumers end. It goes
in the order in which it came, for the broker serves returned messages first, in the order of their return.

Buffers and consumers belong to the I/O thread; what others read of them is under ``lock``.
"""

from __future__ import annotations

import itertools
import logging
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from typing import Any

import pika
from pika.channel import Channel

from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import OutcomeUnknown, TransportUnavailable
from taskmq.policy.claim import CATCH_UP
from taskmq.queue import QueueConfig
from taskmq.transport.amqp.acks import Hands
from taskmq.transport.amqp.broker_clock import last_death
from taskmq.transport.amqp.channels import ConsumerChannel
from taskmq.transport.amqp.connection import PATIENCE, Link
from taskmq.transport.amqp.queue_registry import Contents, Directory, decode
from taskmq.transport.amqp.records import StoredTask, received
from taskmq.transport.amqp.rpc import Steps
from taskmq.transport.amqp.topology import Line, Names, Pair
from taskmq.transport.amqp.unsupported import missing

log = logging.getLogger("taskmq.amqp")

HOLD = 0.050
"""Seconds that a task may lie here untaken."""
QUICK = 0.010
"""Seconds that a task takes a worker at full speed, from claim to claim."""
BRISK = 30
"""So many such claims in a row, and tasks are pushed."""
MANY = 32
"""A claim of more than this is of a worker at full speed, too."""
SOON = 0.020
"""Seconds that such a claim waits for what is on its way, before it asks."""
MOST = 1000
"""Most unacknowledged messages of one consumer."""
SILENT = 60.0
"""Seconds for which nothing is asked of a queue that has not answered."""
LOOK = 0.5
"""Seconds between two looks for a directory that is not there."""


class Held:
    """A message that the broker has given us, from its queue ``source``.

    ``returns``  how often it came back before   ``epoch``  of its newest delivery to a worker
    ``will``     the tag of what stands for it since it may not come back as it was (``crash_guard.py``)
    ``arrived_at``  when it left the delay queues, in seconds by the broker's clock
    ``hands``    the unacknowledged messages of the channel on which an unpartitioned task arrived
    ``shown``    whether there is a row of it, because it runs
    ``marked``   whether it is a last attempt that was started
    """

    __slots__ = (
        "arrived_at",
        "epoch",
        "generation",
        "hands",
        "marked",
        "open",
        "pushed",
        "returns",
        "shown",
        "source",
        "tag",
        "task",
        "will",
        "worker",
    )
    hands: Hands

    def __init__(
        self, generation: int, tag: int, properties: pika.BasicProperties, task: StoredTask, source: str
    ) -> None:
        headers = properties.headers or {}
        self.generation = generation
        self.source = source
        self.tag = tag
        self.task = task
        # From RabbitMQ 4.3 on only the first counts hand-backs, and epochs must grow by those, too.
        self.returns = int(headers.get("x-acquired-count") or headers.get("x-delivery-count", 0))
        self.arrived_at = death[1] if headers and (death := last_death(properties)) else None
        self.open = True
        self.pushed: tuple[Pushed, str] | None = None
        self.worker = ""
        self.epoch = 0
        self.will: int | None = None
        self.marked = False
        self.shown = False


def by_channel(messages: Iterable[Held]) -> Iterable[tuple[Hands, list[int]]]:
    """Group the delivery tags of unpartitioned tasks by the channel on which they arrived."""
    tags: dict[Hands, list[int]] = {}
    for held in messages:
        tags.setdefault(held.hands, []).append(held.tag)
    return tags.items()


class Pushed:
    """A line, and what of it lies here.

    ``tag`` is its consumer's; of at most ``credit`` unacknowledged messages that has ``out``. ``empty``: it was asked
    and had nothing, and its consumer has had credit to spare ever since.
    """

    __slots__ = ("credit", "empty", "line", "name", "out", "ready", "tag")

    def __init__(self, line: Line, name: str) -> None:
        self.line = line
        self.name = name
        self.tag: str | None = None
        self.credit = self.out = 0
        self.empty = False
        self.ready: deque[Held] = deque()

    @property
    def hears(self) -> bool:
        """Whether it is pushed whatever comes."""
        return self.tag is not None and self.out < self.credit

    @property
    def expects(self) -> bool:
        """Whether more may be on its way."""
        return self.tag is not None and not self.empty

    @property
    def lies_here(self) -> bool:
        """Whether all that it has is known to lie here."""
        return self.empty and self.hears


class Turns:
    """Whose turn it is between queues of one priority: the rule of the model, counted by this process."""

    def __init__(self) -> None:
        self.weights: dict[str, int] = {}
        self._served: dict[str, float] = {}

    def next(self, lines: Sequence[Pushed]) -> Pushed:
        """The line that is next."""
        if len(lines) == 1:
            return lines[0]
        shares = {one.line.queue: self._share(one.line.queue) for one in lines}
        floor = max(shares.values()) - CATCH_UP
        return min(lines, key=lambda one: (max(shares[one.line.queue], floor), one.line.queue, one.line.pair or ("",)))

    def _share(self, queue: str) -> float:
        return self._served.get(queue, 0.0) / self.weights.get(queue, 1)

    def took(self, queue: str, rivals: Collection[str]) -> None:
        """It has had a turn, while these had something, too."""
        floor = max(map(self._share, rivals), default=0.0) - CATCH_UP
        self._served[queue] = max(self._served.get(queue, 0.0), floor * self.weights.get(queue, 1)) + 1


class Claims:
    """The unpartitioned tasks that this process takes, over its working connection."""

    def __init__(
        self, names: Names, directory: Directory, on_contents: Callable[[Contents, Collection[str]], None]
    ) -> None:
        self.link: Link
        self._names = names
        self._directory = directory
        self._on_contents = on_contents
        self._contents = Contents()
        self._queues: frozenset[str] = frozenset()
        self._configs: dict[str, QueueConfig] = {}
        self._turns = Turns()
        renew_in_forks(self, Claims._begin)

    def _begin(self) -> None:
        self.lock = threading.Lock()
        self.news = threading.Condition(self.lock)
        self._walking = threading.Lock()
        self._lines: list[Pushed] = []
        self._reads: Callable[[Line], bool] = lambda line: line.pair is None
        self._idle = False
        """Whether the last claim found too little."""
        self._numbers = itertools.count()
        self._brisk = 0
        self._asked = 0.0
        self._taken = 0
        """Tasks of the last claim."""
        self._ticking = False
        self._unanswered: dict[str, None] = {}
        """Queues of the broker of which something was asked, the earliest first."""
        self._silent: dict[str, float] = {}
        """Those that did not answer, and until when (monotonic) they are left alone."""
        self._missing: str | None = None
        """One that the broker had not when it was asked."""
        self._oriented = threading.Event()
        """Whether it knows what there is."""

    # ── the connection, on the I/O thread ──

    def opened(self) -> None:
        """There is a new connection."""
        self._orient()

    def _orient(self) -> None:
        """Hear of changes from now on, and then read what there is."""
        ear = f"{self._names.prefix}.ear.{secrets.token_hex(8)}"

        def work(channel: Channel) -> Steps[Contents]:
            yield partial(channel.queue_declare, ear, exclusive=True)
            yield partial(channel.queue_bind, ear, self._names.news)
            contents = yield from self._directory.reading(channel)
            entries = [(queue, contents.queues[queue]) for queue in self._queues if queue in contents.queues]
            lines = {self._names.line(line): line for queue, entry in entries for line in entry.lines(queue)}
            if self._missing in lines:
                yield from self._directory.restoring(channel, [lines[self._missing]])
            self._missing = None
            return contents

        def then(contents: Contents | None, error: BaseException | None) -> None:
            link = self.link
            if contents is not None and link.channel is not None:
                link.channel.basic_consume(ear, self._heard, auto_ack=True)
                self._contents = Contents(-1)
                self.take_in(contents)
                self._oriented.set()
            elif link.channel is not None:  # somebody has emptied the broker
                log.debug("the directory cannot be read yet: %s", error)
                link.loop.call_later(LOOK, self._orient)

        self.link.start(work, then)

    def lost(self) -> None:
        """The connection is gone, and with it all that lay here."""
        self._oriented.clear()
        self._unanswered.clear()
        self._missing = missing(self.link.why)
        with self.lock:
            for line in self._lines:
                line.ready.clear()
                line.tag, line.credit = None, 0
            self._brisk = 0
            self.news.notify_all()

    def _heard(self, _channel: Channel, method: Any, _properties: object, body: bytes) -> None:
        self.link.hands.forget(method.delivery_tag)
        self.take_in(decode(body))

    def take_in(self, contents: Contents) -> None:
        """These are the queues now; on the I/O thread."""
        if contents.revision < self._contents.revision:
            return
        self._contents = contents
        self.arrange()

    def arrange(self) -> None:
        """Put the lines of the queues that are asked for in order, and drop those that are paused or gone."""
        self._on_contents(self._contents, self._queues)
        old = {one.line: one for one in self._lines}
        lines: list[Pushed] = []
        configs: dict[str, QueueConfig] = {}
        for queue in sorted(self._queues):
            entry = self._contents.queues.get(queue)
            if entry is None:
                continue
            configs[queue] = config = entry.settings().config
            self._turns.weights[queue] = config.weight
            if not config.paused:
                lines += [
                    old.pop(one) if one in old else Pushed(one, self._names.line(one)) for one in entry.lines(queue)
                ]
        self._configs = configs
        for gone in old.values():
            self._stop([gone])
            self.link.consumers.release(gone.name)
        with self.lock:
            self._lines = sorted(lines, key=lambda one: -one.line.priority)
        if self._idle:
            self._consume(self._lines, 1)

    # ── consumers, on the I/O thread ──

    def _consume(self, lines: Collection[Pushed], credit: int) -> None:
        """Let the broker push up to so many tasks of each of these lines."""
        credit = min(max(credit, 1), MOST)
        if self.link.channel is None:
            return
        opening: set[ConsumerChannel] = set()
        for line in lines:
            if line.credit >= credit or not self._reads(line.line) or self._is_silent(line):
                continue
            consumers = self.link.consumers.of(line.name)
            channel = consumers.channel
            if not channel.is_open:
                opening.add(consumers)
                continue
            before, line.credit, line.out, line.empty = line.tag, credit, 0, False
            channel.basic_qos(prefetch_count=credit)
            line.tag = f"{line.name}#{next(self._numbers)}"
            self._unanswered[line.name] = None
            channel.basic_consume(
                line.name,
                self._receiver(line, line.tag, consumers.hands),
                consumer_tag=line.tag,
                callback=partial(self._answers, line.name),
            )
            if before is not None:
                channel.basic_cancel(before)
        for consumers in opening:
            consumers.when_open(self.arrange)

    def cancelled(self, frame: Any) -> None:
        """The broker has ended a consumer: somebody has deleted its queue, or a task took too long for it."""
        ended = [line for line in self._lines if line.tag == frame.method.consumer_tag]
        for line in ended:
            line.tag, line.credit = None, 0
        if ended:
            lines = [line.line for line in ended]
            self.link.start(lambda channel: self._directory.restoring(channel, lines), lambda *_: self.arrange())

    def _receiver(self, line: Pushed, consumer: str, hands: Hands) -> Callable[..., None]:
        generation = self.link.generation

        def receive(_channel: Channel, method: Any, properties: pika.BasicProperties, body: bytes) -> None:
            hands.take(method.delivery_tag)
            held = Held(generation, method.delivery_tag, properties, received(body, line.line.queue), line.name)
            held.hands, held.pushed = hands, (line, consumer)
            if line.tag == consumer:
                line.out += 1
                line.empty = line.empty and line.out < line.credit
            with self.lock:
                line.ready.append(held)
                if len(line.ready) == 1:  # else they know
                    self.news.notify_all()
            self._tick_later()

        return receive

    def answered(self, held: Held) -> None:
        """The broker was told what became of it: its consumer may have another."""
        if held.pushed is not None and held.pushed[0].tag == held.pushed[1]:
            held.pushed[0].out -= 1

    def _tick_later(self) -> None:
        if not self._ticking:
            self._ticking = True
            self.link.loop.call_later(HOLD, self._tick)

    def _tick(self) -> None:
        """What has lain here for too long goes back."""
        self._ticking = False
        if not any(line.ready for line in self._lines):
            return
        if time.monotonic() - self._asked > HOLD and not self._walking.locked():
            self._brisk = 0
            self._stop(self._lines)
        else:
            self._tick_later()

    def _stop(self, lines: Collection[Pushed]) -> None:
        """End the consumers of these lines, and give back what lies here."""
        channel = self.link.channel
        with self.lock:
            held = [one for line in lines for one in line.ready]
            for line in lines:
                line.ready.clear()
        for line in lines:
            if line.tag is not None and channel is not None:
                self.link.consumers.of(line.name).channel.basic_cancel(line.tag)
            line.tag, line.credit = None, 0
        self._put_back(held)

    # ── claims, on the threads of workers ──

    def subscribe(self, queues: Sequence[str]) -> None:
        """Look at these queues, too; waits until it is known what there is."""
        self.link.connect(PATIENCE)
        if not self._oriented.wait(PATIENCE):
            raise TransportUnavailable(f"{self._names.directory} cannot be read on RabbitMQ; try again")
        if not self._queues.issuperset(queues):
            self._queues = self._queues.union(queues)
            self.link.ask(self._arranged, own_channel=False)

    def unsubscribe(self) -> None:
        """Nobody here works any more: let others have everything."""
        self._queues = frozenset()
        self.link.do(self.arrange)

    def config(self, queue: str) -> QueueConfig:
        """The settings of a queue, as far as it has been heard of them."""
        return self._configs.get(queue) or QueueConfig()

    def _arranged(self, _channel: Channel) -> Steps[None]:
        self.arrange()
        return
        yield

    def take(
        self, queues: Sequence[str], limit: int, can: Callable[[Pair], bool], least: int = 0
    ) -> tuple[list[Held], bool]:
        """The next tasks of these queues, at most so many, from lines that this claim can run.

        Also whether there may be more, for it has taken only what lay here. ``least``: of no lower priority; something
        of that one is at hand.
        """

        def reads(line: Line) -> bool:
            return line.queue in queues and (line.pair is None or can(line.pair))

        def mine(line: Line) -> bool:
            return line.priority >= least and reads(line)

        self._reads = reads
        brisk = self._is_brisk(limit)
        found: list[Held] = []
        if brisk:
            with self.lock:
                found = list(self._lying(mine, limit))
                if not found and any(line.expects and mine(line.line) for line in self._lines):
                    self.news.wait(SOON)
                    found = list(self._lying(mine, limit))
        if found:
            self._taken = len(found)
            return found, len(found) < limit
        with self._walking:
            try:
                ask = partial(self._walk, mine, limit, brisk)
                found = self.link.ask(ask, own_channel=False, late=self._put_back)
                self._taken = len(found)
                return found, False
            except OutcomeUnknown:
                self.link.do(self._leave_out)
                raise
            finally:
                self._asked = time.monotonic()

    def _is_brisk(self, limit: int) -> bool:
        """Whether the worker that claims so many is at full speed."""
        now = time.monotonic()
        if limit > MANY:
            self._brisk = BRISK + 1
        elif now - self._asked < min(HOLD, QUICK * max(1, self._taken)):
            self._brisk += 1
        else:
            self._brisk = 0
        self._asked = now
        return self._brisk > BRISK

    def _lying(self, mine: Callable[[Line], bool], limit: int) -> Iterator[Held]:
        """Take what lies here, in the right order; under the lock."""
        while limit:
            ready = [line for line in self._lines if line.ready and mine(line.line)]
            rivals = [line for line in ready if line.line.priority == ready[0].line.priority]
            if not rivals:
                return
            line = self._turns.next(rivals)
            if len(rivals) > 1:
                self._turns.took(line.line.queue, {one.line.queue for one in rivals})
            for _ in range(1 if len(rivals) > 1 else min(limit, len(line.ready))):
                yield line.ready.popleft()
                limit -= 1

    def _walk(self, mine: Callable[[Line], bool], limit: int, brisk: bool, _channel: Channel) -> Steps[list[Held]]:
        """From the top, line by line."""
        found: list[Held] = []
        empty: list[Pushed] = []
        lines = [line for line in self._lines if mine(line.line) and not self._is_silent(line)]
        self._stop([line for line in self._lines if line.tag is not None and not self._reads(line.line)])
        for consumers in self._channels(lines):
            if not consumers.channel.is_open:
                yield consumers.when_open
        if brisk:
            self._consume(lines, 3 * limit)
        for consumers in self._channels(line for line in lines if line.hears):
            yield consumers.hands.flush
        while lines and len(found) < limit:
            rivals = [line for line in lines if line.line.priority == lines[0].line.priority]
            line = self._turns.next(rivals)
            held = self._take_ready(line)
            if held is None and not line.lies_here:
                yield from self._look(line)
                held = self._take_ready(line)
            if held is None:
                lines.remove(line)
                empty.append(line)
                continue
            found.append(held)
            self._turns.took(line.line.queue, {one.line.queue for one in rivals})
        missing = limit - len(found)
        self._idle = missing > 0
        if not missing and not brisk:
            self._stop([line for line in self._lines if line not in empty and self._reads(line.line)])
        self._consume(self._lines if missing else empty, missing)
        return found

    def _look(self, line: Pushed) -> Steps[None]:
        """Ask for the next task of a line; what was pushed before it comes first."""
        consumers = self.link.consumers.of(line.name)
        self._unanswered[line.name] = None
        answer = yield consumers.get(line.name)
        self._answers(line.name)
        if line.tag is not None:
            yield consumers.hands.flush
        line.empty = answer is None and line.hears
        if answer is not None:
            with self.lock:
                line.ready.append(self._got(line, answer, consumers.hands))

    def _channels(self, lines: Iterable[Pushed]) -> set[ConsumerChannel]:
        return {self.link.consumers.of(line.name) for line in lines}

    # A queue that was made in the last moments before a power cut may be there again and never answer. Nor does the
    # channel then on which it was asked.

    def _answers(self, name: str, _: object = None) -> None:
        self._unanswered.pop(name, None)

    def _is_silent(self, line: Pushed) -> bool:
        return self._silent.get(line.name, 0.0) > time.monotonic()

    def _leave_out(self) -> None:
        """Go on without the queue that has not answered, over a new connection."""
        if self.link.channel is not None and self._unanswered:
            name = next(iter(self._unanswered))
            self._silent[name] = time.monotonic() + SILENT
            log.warning("the queue %s of RabbitMQ does not answer, and its tasks wait: restart the broker", name)
            self.link.renew()

    def _got(self, line: Pushed, answer: tuple[Any, Any, bytes], hands: Hands) -> Held:
        method, properties, body = answer
        held = Held(self.link.generation, method.delivery_tag, properties, received(body, line.line.queue), line.name)
        held.hands = hands
        return held

    def _put_back(self, found: list[Held]) -> None:
        """Return messages to their broker queues."""
        if self.link.channel is not None:
            for hands, tags in by_channel(found):
                hands.give_back(tags)

    def _take_ready(self, line: Pushed) -> Held | None:
        with self.lock:
            return line.ready.popleft() if line.ready else None

    def something(self, queues: Sequence[str]) -> bool:
        """Whether something of these queues lies here; under the lock."""
        return any(line.ready and line.line.queue in queues for line in self._lines)

    def listen(self) -> None:
        """Somebody waits for work."""
        self._asked = time.monotonic()
        if not self._idle:
            self._idle = True
            self.link.do(self._consume, self._lines, 1)


__all__ = ["Claims", "Held", "by_channel"]
