"""News between processes: LISTEN on one connection, NOTIFY at most every few milliseconds. Essay: wake-ups.

A NOTIFY takes a lock that all commits of the server's notifying transactions share, and wakes every listener; sixteen
processes that notified with each publish lost a quarter of their rate, and more than half with sixteen listeners beside
them. So it is sent apart from the transaction, after its commit, and at most once in 25 ms by a process: the first one
at once, what follows within that time in one more at its end. (With 50 ms, tasks that came 30 ms apart had to wait.)
A listener that hears of a queue only looks whether something can be claimed.

Nothing depends on a notice: a waiter looks once a second anyway, and every 50 ms while its process cannot listen.
"""

from __future__ import annotations

import os
import select
import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b

import psycopg

from taskmq.errors import TaskMQError
from taskmq.transport.sql.networked.wakeup import Bells
from taskmq.transport.sql.postgresql.pipeline import PipelineConnection, Sent

QUIET, LONG_QUIET = 0.025, 0.25
"""Seconds between two notices of a process, and before one that says only that tasks have ended."""
ENDED = "!"
"""In the place of queues; no queue has this name."""
FIRST_RETRY, LAST_RETRY = 0.1, 2.0
LONGEST = 7000
"""Bytes of a payload; the server takes 8000."""


def channel(schema: str, namespace: str) -> str:
    """The channel on which a namespace's processes speak; a database may have several schemas of taskmq."""
    return f"taskmq_{blake2b(f'{schema}/{namespace}'.encode(), digest_size=8).hexdigest()}"


class Listener:
    """A thread with a connection that rings this process's bells when others have published."""

    def __init__(self, connect: Callable[[], PipelineConnection]) -> None:
        self.token = uuid.uuid4().hex[:12]
        self._connect = connect
        self._bells: dict[str, Bells] = {}
        """Who is to hear of a channel's notices."""
        self._heard: set[str] = set()
        """Channels whose notices come through now."""
        self._mutex = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._ear, self._mouth = -1, -1

    def hears(self, name: str) -> bool:
        """Whether this channel's notices come through now."""
        return name in self._heard

    def listen(self, name: str, bells: Bells) -> None:
        """Begin to listen to this channel, if nobody has yet."""
        if name in self._bells:
            return
        with self._mutex:
            if self._closed:
                return
            self._bells[name] = bells
            if self._thread is None:
                self._ear, self._mouth = os.pipe()
                self._thread = threading.Thread(target=self._run, name="taskmq-listen", daemon=True)
                self._thread.start()
            else:
                os.write(self._mouth, b".")

    def _run(self) -> None:
        pause = FIRST_RETRY
        while not self._closed:
            with suppress(psycopg.Error, TaskMQError, OSError), self._connect() as connection:
                self._tune(connection)
                pause = FIRST_RETRY
                self._hear(connection)
            self._heard.clear()
            if not self._closed:
                poller = select.poll()  # select.select fails for descriptors above 1023
                poller.register(self._ear, select.POLLIN)
                if poller.poll(pause * 1000):
                    os.read(self._ear, 4096)
                pause = min(LAST_RETRY, 2 * pause)

    def _tune(self, connection: PipelineConnection) -> None:
        """Listen to the channels that are new."""
        with self._mutex:
            new = self._bells.keys() - self._heard
        for name in new:
            connection.exchanger.run([Sent(f"LISTEN {name}", ())])
            self._heard.add(name)
            self._bells[name].ring()  # what was said before is not heard any more

    def _hear(self, connection: PipelineConnection) -> None:
        """Until it is closed or the connection ends."""
        line = connection.pgconn
        ears = select.poll()
        ears.register(line.socket, select.POLLIN)
        ears.register(self._ear, select.POLLIN)
        while not self._closed:
            spoken = ears.poll(connection.exchanger.limit * 1000)
            if not spoken:
                connection.exchanger.run([Sent("SELECT 1", ())])  # so long silent: is anybody there?
            elif any(ear == self._ear for ear, _ in spoken):
                os.read(self._ear, 4096)
                self._tune(connection)
            line.consume_input()
            news: dict[str, set[str] | None] = {}
            while notice := line.notifies():
                token, _, names = notice.extra.decode().partition(" ")
                if token == self.token:
                    continue
                name = notice.relname.decode()
                queues = news.setdefault(name, set())
                if names != ENDED:
                    news[name] = None if queues is None or not names else queues | set(names.split(","))
            for name, queues in news.items():
                self._bells[name].ring(queues)

    def close(self) -> None:
        """End the thread and its connection."""
        with self._mutex:
            if self._closed:
                return
            self._closed = True
        if self._thread is not None:
            os.write(self._mouth, b".")
            self._thread.join(5.0)
            os.close(self._ear)
            os.close(self._mouth)


class Notifier:
    """Tells other processes which queues have news; ``send`` sends one notice on a channel."""

    def __init__(self, send: Callable[[str, str], None], name: str, listener: Listener | None) -> None:
        self._send = send
        self._name = name
        self._token = "-" if listener is None else listener.token
        self._mutex = threading.Lock()
        self._last = float("-inf")
        self._news: set[str] | None = set()
        self._timer: threading.Timer | None = None

    def tell(self, queues: Sequence[str] | None) -> None:
        """These queues have news, None for any. Now, or a moment later together with more."""
        with self._mutex:
            self._news = None if queues is None or self._news is None else self._news | set(queues)
            payload = self._due()
        self._speak(payload)

    def tell_ended(self) -> None:
        """Tasks have ended: news for who waits for one, if nothing was said lately; he looks by himself before long."""
        with self._mutex:
            if self._last + LONG_QUIET > time.monotonic():
                return
            self._last = time.monotonic()
        self._speak(f"{self._token} {ENDED}")

    def notice(self, queues: Sequence[str]) -> tuple[str, str]:
        """Channel and payload of a notice that somebody else sends, and that this process is to hear, too."""
        names = ",".join(queues)
        return self._name, f"- {names if len(names) < LONGEST else ''}"

    def _due(self) -> str | None:
        """What is to be said now; under the lock. Where it is too early for the next notice, a timer sees to it."""
        if self._news == set():
            return None
        wait = self._last + QUIET - time.monotonic()
        if wait <= 0:
            return self._take()
        if self._timer is None:
            self._timer = threading.Timer(wait, self._flush)
            self._timer.daemon = True
            self._timer.start()
        return None

    def _take(self) -> str:
        names = "" if self._news is None else ",".join(sorted(self._news))
        self._news, self._last = set(), time.monotonic()
        return f"{self._token} {names if len(names) < LONGEST else ''}"

    def _flush(self) -> None:
        with self._mutex:
            self._timer = None
            payload = self._due()
        self._speak(payload)

    def _speak(self, payload: str | None) -> None:
        if payload is not None:
            with suppress(psycopg.Error, TaskMQError):  # whoever waits looks by itself before long
                self._send(self._name, payload)

    def close(self) -> None:
        """Say what is still to be said."""
        with self._mutex:
            timer, self._timer = self._timer, None
            payload = None if self._news == set() else self._take()
        if timer is not None:
            timer.cancel()
        self._speak(payload)
