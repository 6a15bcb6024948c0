"""A cluster: which master has which slot, and how commands get there.

redis-py's ``RedisCluster`` refuses scripts in its pipelines, and needs 595 µs for the same twelve looks for which our
own connections need 125. So we use only its connections, errors and computation of slots, and do the rest here. In
particular, commands for several masters are all sent before the first reply is read, so together they cost one round
trip.

What a node may reply instead of a result
    MOVED                the slot has another master for good: this is noted, and the command is sent there ASK
    the slot is moving, and the key is not here: the command is sent to the other master once, after
                         ASKING
    TRYAGAIN             the slot is moving, and only some of the keys are here: try later
    CLUSTERDOWN, LOADING, no connection    a master is gone or new: try later, with a new table of slots

Scripts while a slot moves
    A script that ran on half of a queue would split it: on one of the nodes it would find an empty queue and begin a
    second one. So each script is called with two keys, one of which never exists (keys.py). Then a server that moves
    the slot replies TRYAGAIN or ASK, and the other server TRYAGAIN, before the script begins, and the queue stands
    still until its slot has moved. All tries together take at most ``PATIENCE``; then TransportUnavailable is raised,
    and nothing was done. Scripts that run in this process (``?lua=off``) read first: for a key that is not there the
    node replies ASK, and the run starts again.

A lost connection means the same as on a single server: OutcomeUnknown once something was sent, unless the verb may be
sent again. What replicas must confirm: replicas.py.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import lru_cache
from itertools import islice
from operator import itemgetter
from typing import Any, NamedTuple

from redis.crc import key_slot
from redis.exceptions import (
    AskError,
    ClusterDownError,
    MovedError,
    TryAgainError,
)

from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import OutcomeUnknown, TransportError, TransportUnavailable
from taskmq.transport.base import Finding
from taskmq.transport.redis.client.connection import Server, Way
from taskmq.transport.redis.client.diagnostics import checkup_cluster
from taskmq.transport.redis.client.pipeline import Command, Piece, is_woken, receive, send
from taskmq.transport.redis.client.replicas import UnconfirmedError, doubt, trace, trace_of, wait_command
from taskmq.transport.redis.client.scripts import Call
from taskmq.transport.redis.client.settings import Address, Settings

SLOTS = 16384
PATIENCE = 5.0
"""Seconds after which a command that finds no master is given up."""
TRIES = 16
FIRST_PAUSE, LONGEST_PAUSE = 0.01, 0.5
FRESH = 1.0
"""Seconds for which a table of slots is kept if a node contradicts it in one slot only."""

REDIRECTIONS = (AskError, TryAgainError, ClusterDownError)
"""Replies that mean "not here" or "not now". Nothing has happened."""


class Bundle(NamedTuple):
    """Commands about one slot that are sent often. Their reply is a list. ``packed``: the same as bytes."""

    slot: int
    commands: Sequence[Command]
    packed: bytes | None


Wish = Call | Bundle

_OF_MANY_KEYS = frozenset(("MGET", "UNLINK"))
_OF_NO_KEY = frozenset(("PING", "TIME", "INFO"))


class Pauses:
    """The pauses between tries: growing, with jitter, until ``PATIENCE`` is over."""

    def __init__(self) -> None:
        self._end = time.monotonic() + PATIENCE
        self._tries = 0
        self._sent_on = False

    def over(self) -> bool:
        """Whether it is time to give up."""
        return self._tries >= TRIES or time.monotonic() >= self._end

    def next(self, *, wait: bool) -> None:
        """Count a try, and wait for the next one. After a redirection there is no pause, but not twice in a row."""
        self._sent_on = not wait and not self._sent_on
        if not self._sent_on:
            longest = min(LONGEST_PAUSE, FIRST_PAUSE * 2**self._tries)
            time.sleep(max(0.0, min(random.uniform(longest / 2, longest), self._end - time.monotonic())))
            self._tries += 1


class Step:
    """A command, a script or a bundle, with its reply when there is one."""

    __slots__ = ("asked", "bundle", "call", "command", "lost", "reply", "slot", "trace", "way")

    def __init__(
        self,
        slot: int | None,
        command: Command = (),
        call: Call | None = None,
        bundle: Bundle | None = None,
        trace: Command | None = None,
    ) -> None:
        """``slot``: of its keys, None if it has none. ``trace``: a write after it that replicas must confirm."""
        self.slot = slot
        self.command = command
        self.call = call
        self.bundle = bundle
        self.trace = trace
        self.asked: Address | None = None
        self.way: Way = "library"
        self.reply: Any = None
        self.lost = False
        """A reply was lost, so it may have been done."""

    def send_into(self, pieces: list[Piece], server: Server) -> int:
        """Add what to send to this server. Returns how many replies will follow."""
        if self.bundle is None:
            command = self.command if self.call is None else server.script_command(self.call, self.way)
            pieces += [command] if self.asked is None else [("ASKING",), command]
            return 1 + (self.asked is not None)
        _, commands, packed = self.bundle
        if self.asked is not None:
            pieces += [piece for command in commands for piece in (("ASKING",), command)]
            return 2 * len(commands)
        pieces += commands if packed is None else [packed]
        return len(commands)

    def hear(self, answers: Iterator[Any]) -> None:
        """Take this step's replies. One error among those of a bundle is the reply to the whole bundle."""
        if self.asked is None and self.bundle is None:
            self.reply = next(answers)
            return
        step = 1 + (self.asked is not None)
        self.asked = None
        mine = list(islice(answers, step * (1 if self.bundle is None else len(self.bundle.commands))))[step - 1 :: step]
        if self.bundle is None:
            (self.reply,) = mine
        else:
            self.reply = next((reply for reply in mine if isinstance(reply, Exception)), mine)


class Cluster:
    """The masters of a cluster, and the slots each of them has. Thread-safe."""

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.redirections: Counter[str] = Counter()
        """How often nodes have redirected us, by their replies."""
        self.round_trips = 0
        """How often we have waited for replies."""
        renew_in_forks(self, Cluster._make_lock)
        self._servers: dict[Address, Server] = {}
        self._masters: list[Address | None] = []
        self._loaded_at = 0.0
        self._teller: Address | None = None
        self._doubted = False
        """The node that the table of slots is from, and whether the table was wrong; then another node is asked."""
        self._closed = False

    def _make_lock(self) -> None:
        self._mutex = threading.Lock()

    # ── as a runner ──

    def scripts(self, calls: Sequence[Call], *, again: bool = False) -> list[Any]:
        """The replies of several scripts, each in the slot of its keys. Those of one slot run in this order."""
        return list(all_or_error(self.each(calls, again=again)))

    def each(self, wishes: Sequence[Wish], *, again: bool = False, hasty: int = 0) -> list[Any]:
        """The same for scripts and bundles. An error takes the place of its reply, for the others have been done.

        The last ``hasty`` of them are not retried after a pause if others have a reply.
        """
        steps = [
            Step(slot_of(wish.keys), call=wish, trace=trace_of(self.settings, wish))
            if isinstance(wish, Call)
            else Step(wish.slot, bundle=wish)
            for wish in wishes
        ]
        return self._run(steps, again, steps[len(steps) - hasty :])

    def command(self, *command: bytes | str | int | float) -> Any:
        """A command's reply."""
        return self.commands([command])[0]

    def commands(self, commands: Sequence[Command]) -> list[Any]:
        """The replies of several commands."""
        return list(all_or_error(self._run([Step(_slot_of_command(command), command) for command in commands], True)))

    def keep(self, command: Command, beside: bytes) -> None:
        """Send a command that replicas must confirm, like a script. ``beside``: a key in its slot."""
        confirmed = trace(beside) if self.settings.min_replicas else None
        all_or_error(self._run([Step(_slot_of_command(command), command, trace=confirmed)], True))

    def block(self, command: Command, seconds: float) -> Any:
        """The reply to a command that blocks; none, and early, if its slot has another master now."""
        step = Step(_slot_of_command(command), command)
        try:
            step.reply = self.server_at(step.slot).reply_after(seconds, command)
        except (OutcomeUnknown, TransportUnavailable):
            self._forget_table(doubted=True)
            raise
        if isinstance(step.reply, REDIRECTIONS):
            self._redirected(step)
        elif isinstance(step.reply, Exception) and not is_woken(step.reply):
            raise self._error(step)
        return None if isinstance(step.reply, Exception) else step.reply

    def server_of(self, key: bytes) -> Server:
        """The master that has a key."""
        return self.server_at(key_slot(key))

    def checkup(self) -> list[Finding]:
        """What is wrong with the cluster and the settings of its masters."""
        return checkup_cluster({address: self.server(address) for address in self.masters()}, self._table())

    @property
    def closed(self) -> bool:
        """Whether it was closed."""
        return self._closed

    def close(self) -> None:
        """Close all connections."""
        self._closed = True
        for server in list(self._servers.values()):
            server.close()

    # ── from a command to its reply ──

    def _run(self, steps: Sequence[Step], again: bool, hasty: Sequence[Step] = ()) -> list[Any]:
        pauses, waiting = Pauses(), list(steps)
        while waiting:
            self._answer(waiting, again)
            wait, left = False, []
            for step in waiting:
                if isinstance(step.reply, Exception) and (patient := self._goes_on(step, again)) is not None:
                    left.append(step)
                    wait = wait or patient
            waiting = left
            enough = wait and len(waiting) < len(steps) and all(step in hasty for step in waiting)
            if waiting and (enough or pauses.over()):
                break
            if waiting:
                pauses.next(wait=wait)
        return [self._error(step) if isinstance(step.reply, Exception) else step.reply for step in steps]

    def _answer(self, steps: Sequence[Step], again: bool) -> None:
        """Give each step a reply."""
        self._round(steps)

    def _goes_on(self, step: Step, again: bool) -> bool | None:
        """After an error: True to try again after a pause, False to try again at once, None to give up."""
        reply = step.reply
        if isinstance(reply, REDIRECTIONS):
            return self._redirected(step)
        step.lost = step.lost or isinstance(reply, OutcomeUnknown)
        if isinstance(reply, TransportUnavailable) or (isinstance(reply, OutcomeUnknown) and again):
            if not isinstance(reply, UnconfirmedError):
                self._forget_table(doubted=True)
            return True
        way = None if step.call is None else self._server_of(step).next_way(reply)
        if way is None:
            return None
        step.way = way
        return False

    def _redirected(self, step: Step) -> bool:
        """Follow a redirection. Returns whether to wait first."""
        reply, step.asked = step.reply, None
        self.redirections[type(reply).__name__.removesuffix("Error").upper()] += 1
        if isinstance(reply, AskError):
            address = (reply.host or self._asked_host(step), reply.port)
            if not isinstance(reply, MovedError):
                step.asked = address
                return False
            if time.monotonic() - self._loaded_at > FRESH:
                self._forget_table()
            elif step.slot is not None:
                with self._mutex:
                    if self._masters:  # else it has just been forgotten
                        self._masters[step.slot] = address
            return False
        if not isinstance(reply, TryAgainError):
            self._forget_table(doubted=True)
        return True

    def _asked_host(self, step: Step) -> str:
        """The host of the node that was asked: one that names no host means its own."""
        return self._server_of(step).settings.kwargs["host"]  # type: ignore[no-any-return]

    def _round(self, steps: Sequence[Step]) -> None:
        """Send each command to its node, then read all replies."""
        if not steps:
            return
        groups: dict[Server, list[Step]] = {}
        masters, servers = [] if self._closed else self._masters, self._servers
        for step in steps:
            try:
                address = masters[step.slot] if masters and step.slot is not None and step.asked is None else None
                server = servers.get(address) if address else None
                groups.setdefault(server or self._server_of(step), []).append(step)
            except TransportUnavailable as error:
                step.reply = error
        open_: list[tuple[Server, Any, list[Step], int]] = []
        try:
            for server, group in groups.items():
                with _Replying(group):
                    connection, count = self._send(server, group)
                    open_.append((server, connection, group, count))
            while open_:
                server, connection, group, count = open_[-1]
                with _Replying(group):
                    self._receive(server, connection, group, count)
                open_.pop()
        finally:
            for _, connection, _, _ in open_:
                connection.disconnect()
        self.round_trips += 1

    def _send(self, server: Server, group: Sequence[Step]) -> tuple[Any, int]:
        if any(step.call and step.call.script.writes for step in group):
            server.ask_permission()
        pieces: list[Piece] = []
        count = sum([step.send_into(pieces, server) for step in group])
        if self.settings.min_replicas:
            questions = self._questions(group)
            pieces += questions
            count += len(questions)
        connection = server.take()
        try:
            send(server.settings.shown, connection, pieces)
        except BaseException as error:
            server.drop(connection, error)
            raise
        return connection, count

    def _receive(self, server: Server, connection: Any, group: Sequence[Step], count: int) -> None:
        try:
            replies = receive(server.settings.shown, connection, count)
        except BaseException as error:
            server.drop(connection, error)
            raise
        server.put(connection)
        answers = iter(replies)
        for step in group:
            step.hear(answers)
        if self.settings.min_replicas and (left := list(answers)):
            self._check_confirmed(server, group, left)

    def _questions(self, group: Sequence[Step]) -> list[Command]:
        """The commands by which replicas confirm: a trace in each slot that may have been written to, and WAIT."""
        traces = {step.slot: step.trace for step in group if step.trace is not None}
        return [*traces.values(), wait_command(self.settings)] if traces else []

    def _check_confirmed(self, server: Server, group: Sequence[Step], answers: Sequence[Any]) -> None:
        """Check that the replicas have confirmed."""
        error = doubt(server.settings, answers)
        for step in group if error else ():
            if step.trace is not None and not isinstance(step.reply, Exception):
                step.reply = error

    def _error(self, step: Step) -> Exception:
        error = step.reply if isinstance(step.reply, TransportError) else self._error_of(step)
        if step.lost and isinstance(error, TransportUnavailable) and step.call and step.call.script.writes:
            return OutcomeUnknown(f"an answer was lost, and then: {error}")
        return error

    def _error_of(self, step: Step) -> Exception:
        if isinstance(step.reply, AskError):
            return TransportUnavailable(
                f"{self.settings.shown}: the nodes do not agree yet on who has slot {step.slot}; nothing was done, "
                f"try again soon ({type(step.reply).__name__.removesuffix('Error').upper()} {step.reply})"
            )
        return self._server_of(step).error(step.reply)

    # ── masters and slots ──

    def _server_of(self, step: Step) -> Server:
        return self.server(step.asked) if step.asked is not None else self.server_at(step.slot)

    def server_at(self, slot: int | None) -> Server:
        """The master of a slot; raises TransportUnavailable if there is none."""
        table = self._table()
        address = table[slot] if slot is not None else next(filter(None, table), None)
        if address is None:
            raise TransportUnavailable(
                f"{self.settings.shown}: no master has slot {slot}; the cluster covers "
                f"{sum(map(bool, table))} of {SLOTS} slots"
            )
        return self.server(address)

    def masters(self) -> list[Address]:
        """All masters that have slots."""
        return sorted({address for address in self._table() if address})

    def server(self, address: Address) -> Server:
        """The node of an address; raises TransportError if the store is closed."""
        if self._closed:
            raise TransportError("this store is closed")
        server = self._servers.get(address)
        if server is None:
            with self._mutex:
                server = self._servers.setdefault(address, Server(self.settings.at(*address)))
        return server

    def _forget_table(self, *, doubted: bool = False) -> None:
        self._doubted = self._doubted or doubted
        self._masters = []

    def _table(self) -> list[Address | None]:
        """The master of each slot, from the first node that knows all of them, or else from the one that knows most.

        A node that was removed from the cluster or is cut off from it still replies.
        """
        table = self._masters
        if table:
            return table
        errors: list[str] = []
        told: list[tuple[int, Address, list[Address | None]]] = []
        for address in self._tellers():
            try:
                shards = self.server(address).command("CLUSTER", "SLOTS")
            except (TransportUnavailable, OutcomeUnknown) as error:
                errors.append(str(error))
                continue
            table = _masters(shards, address[0])
            told.append((sum(map(bool, table)), address, table))
            if told[-1][0] == SLOTS:
                break
        if not told:
            raise TransportUnavailable(f"{self.settings.shown}: none of its nodes answers: {'; '.join(errors)}")
        _, self._teller, table = max(told, key=itemgetter(0))
        self._masters, self._loaded_at, self._doubted = table, time.monotonic(), False
        return table

    def _tellers(self) -> list[Address]:
        """The nodes to ask for the table: first the one that gave the last table, or the next one if that was wrong."""
        known = list(dict.fromkeys((*self.settings.nodes, *list(self._servers))))
        first = known.index(self._teller) + self._doubted if self._teller in known else 0
        return known[first:] + known[:first]


class _Replying(suppress):
    """An error while sending or receiving is the reply to all these steps."""

    def __init__(self, group: Sequence[Step]) -> None:
        super().__init__(OutcomeUnknown, TransportUnavailable)
        self._group = group

    def __exit__(self, *what: Any) -> bool:
        if what[1] is not None:
            for step in self._group:
                step.reply = what[1]
        return super().__exit__(*what)


def all_or_error(replies: Sequence[Any]) -> Sequence[Any]:
    """The replies; raises the first error among them."""
    for reply in replies:
        if isinstance(reply, Exception):
            raise reply
    return replies


@lru_cache(maxsize=4096)
def slot_of(keys: tuple[bytes, ...]) -> int:
    """The one slot of these keys; raises TransportError if there are several."""
    slots = {key_slot(key) for key in keys}
    if len(slots) != 1:
        raise TransportError(f"keys of {len(slots)} slots in one command, which would tear a queue apart: {keys!r}")
    return slots.pop()


def _slot_of_command(command: Command) -> int | None:
    name = command[0]
    if name in _OF_NO_KEY:
        return None
    keys = command[1:-1] if name == "BLPOP" else command[1:] if name in _OF_MANY_KEYS else command[1:2]
    return slot_of(tuple(key if isinstance(key, bytes) else str(key).encode() for key in keys))


def _masters(shards: Sequence[Any], host: str) -> list[Address | None]:
    """What CLUSTER SLOTS says: first and last slot, then the nodes that have them, the master first."""
    table: list[Address | None] = [None] * SLOTS
    for first, last, master, *_ in shards:
        address = ((master[0] or b"").decode() or host, int(master[1]))
        table[first : last + 1] = [address] * (last - first + 1)
    return table
