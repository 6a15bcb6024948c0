"""Notifications between processes: LISTEN on one connection, and rate-limited NOTIFY.

NOTIFY takes a server-wide lock at commit and wakes every listener. Notifying on every enqueue costs 16 processes a
quarter of their throughput, and more than half if 16 listeners are present. Each process therefore notifies after the
commit, outside the transaction, and at most once every 25 ms. The first notification is sent immediately, and later
ones in the interval are combined into one at its end. A notified waiter only checks whether something can be claimed.

Correctness does not depend on notifications. A waiter polls once a second anyway, and every 50 ms while its process
cannot listen.
"""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable, Sequence
from contextlib import suppress
from hashlib import blake2b

import psycopg

from taskmq._utils import system
from taskmq.errors import TaskMQError
from taskmq.transport.sql.networked.wakeup import Waiters
from taskmq.transport.sql.postgresql.pipeline import PipelineConnection, Sent

NOTIFY_INTERVAL, FINISHED_NOTIFY_INTERVAL = 0.025, 0.25
"""Minimum seconds between a process's notifications, and before one that only reports finished tasks."""
ENDED = "!"
"""The payload that only reports finished tasks. It is not a valid queue name."""
FIRST_RETRY, LAST_RETRY = 0.1, 2.0
MAX_PAYLOAD = 7000
"""Maximum payload size in bytes. The server's limit is 8000."""


def channel(schema: str, namespace: str) -> str:
    """Return a namespace's channel name. It includes the schema, because a database may have several."""
    return f"taskmq_{blake2b(f'{schema}/{namespace}'.encode(), digest_size=8).hexdigest()}"


class Listener:
    """A thread with a LISTEN connection, which wakes this process's waiters when another process enqueues."""

    def __init__(self, connect: Callable[[], PipelineConnection]) -> None:
        self.token = uuid.uuid4().hex[:12]
        self._connect = connect
        self._waiters: dict[str, Waiters] = {}
        """The waiters for each channel."""
        self._subscribed: set[str] = set()
        """The channels that are currently being listened to."""
        self._mutex = threading.Lock()
        self._thread: threading.Thread | None = None
        self._closed = False
        self._waker: system.Waker
        """Interrupts the thread's wait. Created with the thread."""

    def is_listening(self, name: str) -> bool:
        """Return whether this channel's notifications are currently being received."""
        return name in self._subscribed

    def listen(self, name: str, waiters: Waiters) -> None:
        """Start listening to this channel, unless already listening."""
        if name in self._waiters:
            return
        with self._mutex:
            if self._closed:
                return
            self._waiters[name] = waiters
            if self._thread is None:
                self._waker = system.Waker()
                self._thread = threading.Thread(target=self._run, name="taskmq-listen", daemon=True)
                self._thread.start()
            else:
                self._waker.set()

    def _run(self) -> None:
        pause = FIRST_RETRY
        while not self._closed:
            with suppress(psycopg.Error, TaskMQError, OSError), self._connect() as connection:
                self._subscribe(connection)
                pause = FIRST_RETRY
                self._dispatch(connection)
            self._subscribed.clear()
            if not self._closed:
                self._waker.wait(pause)
                pause = min(LAST_RETRY, 2 * pause)

    def _subscribe(self, connection: PipelineConnection) -> None:
        """Run LISTEN for newly added channels."""
        with self._mutex:
            new = self._waiters.keys() - self._subscribed
        for name in new:
            connection.exchanger.run([Sent(f"LISTEN {name}", ())])
            self._subscribed.add(name)
            self._waiters[name].signal()  # notifications sent before LISTEN were missed

    def _dispatch(self, connection: PipelineConnection) -> None:
        """Dispatch notifications until the listener is closed or the connection is lost."""
        pgconn = connection.pgconn
        poller = system.poller(pgconn.socket)
        poller.register(self._waker.read_fd, system.READ)
        while not self._closed:
            events = poller.poll(connection.exchanger.limit * 1000)
            if not events:
                connection.exchanger.run([Sent("SELECT 1", ())])  # check that the idle connection is alive
            elif any(fd == self._waker.read_fd for fd, _ in events):
                self._waker.clear()
                self._subscribe(connection)
            pgconn.consume_input()
            notified: dict[str, set[str] | None] = {}
            while notice := pgconn.notifies():
                token, _, names = notice.extra.decode().partition(" ")
                if token == self.token:
                    continue
                name = notice.relname.decode()
                queues = notified.setdefault(name, set())
                if names != ENDED:
                    notified[name] = None if queues is None or not names else queues | set(names.split(","))
            for name, queues in notified.items():
                self._waiters[name].signal(queues)

    def close(self) -> None:
        """Stop the thread and close its connection."""
        with self._mutex:
            if self._closed:
                return
            self._closed = True
        if self._thread is not None:
            self._waker.set()
            self._thread.join(5.0)
            self._waker.close()


class Notifier:
    """Notifies other processes of queues with new work. ``send`` sends one notification on a channel."""

    def __init__(self, send: Callable[[str, str], None], name: str, listener: Listener | None) -> None:
        self._send = send
        self._name = name
        self._token = "-" if listener is None else listener.token
        self._mutex = threading.Lock()
        self._last = float("-inf")
        self._pending_queues: set[str] | None = set()
        self._timer: threading.Timer | None = None

    def notify(self, queues: Sequence[str] | None) -> None:
        """Announce work in these queues, or in any queue for None. The notification may be delayed and combined."""
        with self._mutex:
            self._pending_queues = (
                None if queues is None or self._pending_queues is None else self._pending_queues | set(queues)
            )
            payload = self._due()
        self._publish(payload)

    def notify_finished(self) -> None:
        """Announce that tasks have finished, unless a notification was sent recently. Watchers also poll."""
        with self._mutex:
            if self._last + FINISHED_NOTIFY_INTERVAL > time.monotonic():
                return
            self._last = time.monotonic()
        self._publish(f"{self._token} {ENDED}")

    def _due(self) -> str | None:
        """Return the payload to send now, or start a timer if it is too early. The caller holds the mutex."""
        if self._pending_queues == set():
            return None
        wait = self._last + NOTIFY_INTERVAL - time.monotonic()
        if wait <= 0:
            return self._take()
        if self._timer is None:
            self._timer = threading.Timer(wait, self._send_if_due)
            self._timer.daemon = True
            self._timer.start()
        return None

    def _take(self) -> str:
        names = "" if self._pending_queues is None else ",".join(sorted(self._pending_queues))
        self._pending_queues, self._last = set(), time.monotonic()
        return f"{self._token} {names if len(names) < MAX_PAYLOAD else ''}"

    def _send_if_due(self) -> None:
        with self._mutex:
            self._timer = None
            payload = self._due()
        self._publish(payload)

    def _publish(self, payload: str | None) -> None:
        if payload is not None:
            with suppress(psycopg.Error, TaskMQError):  # waiters also poll
                self._send(self._name, payload)

    def flush(self) -> None:
        """Send any pending notification."""
        with self._mutex:
            timer, self._timer = self._timer, None
            payload = None if self._pending_queues == set() else self._take()
        if timer is not None:
            timer.cancel()
        self._publish(payload)
