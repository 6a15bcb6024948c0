"""A worker's connection, which comes back: connecting, sending, reading, and after how long to try again.

The thread that reads runs a loop of asyncio, and only this loop touches the socket: two threads that read and write at
the same time do not share a TLS line well. What is said while a message is being heard leaves without another thread.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import random
import ssl
from collections import deque
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, Any

from websockets.asyncio.client import ClientConnection, connect
from websockets.client import ClientProtocol
from websockets.exceptions import ConnectionClosed, InvalidHandshake, InvalidStatus

from taskmq._protocol import strict_json
from taskmq._protocol.codes import CLOSES, MAX_MESSAGE, SUBPROTOCOL
from taskmq._utils.clock import monotonic
from taskmq.client.errors import PermissionDenied, Unauthenticated, of_error
from taskmq.errors import ConfigError, TaskMQError

if TYPE_CHECKING:
    from taskmq.client.aio import AsyncClient
    from taskmq.client.client import Client

log = logging.getLogger("taskmq.client")

FINAL = frozenset(close.reason for close in CLOSES if close.code == 1008 and not close.again)
"""Words of a close with 1008 after which coming back is no use."""
ENDING = frozenset(close.code for close in CLOSES if close.code != 1008 and not close.again)
"""Codes of a close after which a worker does not come back: it has drained, is at fault, or goes on elsewhere."""
FIRST_PAUSE, LONGEST_PAUSE = 0.5, 10.0
STEADY = 60.0
"""Seconds of connection after which pauses start short again."""
GRANTING = ("start", "renew")
"""Requests whose answers grant a lease, which counts from when they were sent."""

Message = dict[str, Any]


class Final(Exception):
    """Coming back is no use."""

    def __init__(self, cause: TaskMQError) -> None:
        super().__init__(str(cause))
        self.cause = cause


class _Connect(connect):
    """It goes to the server that the worker was given, and to no other."""

    def process_redirect(self, exc: Exception) -> Exception | str:
        """A redirect is a refusal."""
        return exc


class _Quiet(ClientConnection):
    """It writes nothing of what it sends into the log: at level DEBUG that would be the token, and tasks' payloads."""

    def __init__(self, protocol: ClientProtocol, **options: Any) -> None:
        protocol.debug = False
        super().__init__(protocol, **options)


class Line:
    """An open connection, for all threads. Made on the loop that has it."""

    def __init__(self, link: ClientConnection) -> None:
        self._link = link
        self._loop = asyncio.get_running_loop()
        self._unsent: deque[str] = deque()
        self._filled = asyncio.Event()
        self._closing: asyncio.Task[None] | None = None

    def say(self, data: str) -> None:
        """Send a message after those before it."""
        self._unsent.append(data)
        self._call(self._filled.set)

    def later(self, seconds: float, what: Callable[[], object]) -> None:
        """Call this on the thread that reads, if the connection lasts that long."""
        self._call(lambda: self._loop.call_later(seconds, what))

    def close(self) -> None:
        """Leave."""
        self._call(self._close)

    def close_socket(self) -> None:
        """Be gone without a word."""
        self._call(self._link.transport.abort)

    async def write(self) -> None:
        """Send what there is, until cancelled, or until the connection ends, which its reader will notice."""
        with contextlib.suppress(ConnectionClosed):
            while True:
                while self._unsent:
                    await self._link.send(self._unsent.popleft())
                self._filled.clear()
                await self._filled.wait()

    def _call(self, what: Callable[[], object]) -> None:
        """At once where this is the loop's own thread, or as soon as it gets to it."""
        if asyncio._get_running_loop() is self._loop:
            what()
        else:
            with contextlib.suppress(RuntimeError):  # it has ended
                self._loop.call_soon_threadsafe(what)

    def _close(self) -> None:
        self._closing = asyncio.ensure_future(self._link.close())


class Link:
    """One connection at a time. ``send`` is for every thread, the rest for the one that reads.

    ``lock``      guards the connection, and what its user keeps of it: with two, each thread could hold the other's
    ``hello``     makes the first message of a connection
    ``welcomed``  is called with the answer to it, and when it was sent, before anything else can be
    ``heard``     is called with every other message, and for the answer to a ``start`` or ``renew`` when that was sent
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        lock: AbstractContextManager[Any],
        hello: Callable[[], Message],
        welcomed: Callable[[Message, float], None],
        heard: Callable[[Message, float], None],
    ) -> None:
        self._client = client
        self._hello = hello
        self._welcomed = welcomed
        self._heard = heard
        self._lock = lock
        self._ref = 0
        self._sent: dict[int, float] = {}
        self.socket: Line | None = None

    def send(self, message: Message) -> int | None:
        """Send a request; its ref, or None without a connection: then resuming will see to it."""
        with self._lock:
            if self.socket is None:
                return None
            self._ref += 1
            if message["type"] in GRANTING:
                self._sent[self._ref] = monotonic()
            self.socket.say(strict_json.pack({**message, "ref": self._ref}).decode())
            return self._ref

    def close(self) -> None:
        """End the connection there is."""
        with self._lock:
            if self.socket is not None:
                self.socket.close()

    def run(self, over: Callable[[], bool], wait: Callable[[float], object], lost: Callable[[], None]) -> None:
        """Connect, read, come back, until it is ``over``. ``lost`` is called after each end; raises Final."""
        pause, first = FIRST_PAUSE, True
        while not over():
            if not first:
                wait(random.uniform(0, pause))
                pause = min(LONGEST_PAUSE, pause * 2)
            first, began = False, monotonic()
            try:
                asyncio.run(self._converse(over))
            except (ConnectionClosed, InvalidHandshake, OSError, TimeoutError, EOFError) as error:
                if self.socket is None:
                    log.warning("cannot connect to %s, and try again: %s", self._client.url, error)
                else:
                    log.info("the connection to %s is lost: %s", self._client.url, error)
            finally:
                with self._lock:
                    self.socket = None
                    self._sent.clear()
                lost()
            if monotonic() - began > STEADY:
                pause = FIRST_PAUSE

    async def _connect(self) -> ClientConnection:
        url = "ws" + self._client.url.removeprefix("http") + "/v1/workers/connect"
        trust = self._client.verify if isinstance(self._client.verify, ssl.SSLContext) else True
        try:
            return await _Connect(
                url,
                additional_headers={"Authorization": f"Bearer {self._client.credentials.token}"},
                subprotocols=[SUBPROTOCOL],  # type: ignore[list-item]
                max_size=MAX_MESSAGE,
                compression=None,
                open_timeout=10,
                close_timeout=1,
                create_connection=_Quiet,
                ssl=trust if url.startswith("wss:") else None,
            )
        except InvalidStatus as error:
            if error.response.status_code in (401, 403):
                raise Final(_refused(error)) from None
            raise ConnectionRefusedError(str(_refused(error))) from None

    async def _converse(self, over: Callable[[], bool]) -> None:
        async with await self._connect() as link:
            sent = monotonic()
            await link.send(strict_json.dumps(self._hello()).decode())
            welcome = await _welcome(link)
            line = Line(link)
            writer = asyncio.create_task(line.write())
            with self._lock:
                self.socket, self._ref = line, 0
                self._welcomed(welcome, sent)
            try:
                async for data in link:
                    message = json.loads(data)
                    self._heard(message, self._sent.pop(message.get("ref", 0), monotonic()))
                    if over():
                        return
            finally:
                writer.cancel()
                closed = link.protocol.close_rcvd
                if closed is not None and closed.code == 1008 and closed.reason in FINAL:
                    raise Final(_of_close(closed.reason))
                if closed is not None and closed.code in ENDING and not over():
                    raise Final(TaskMQError(f"the server has ended this worker: {closed.code} {closed.reason}"))


async def _welcome(link: ClientConnection) -> Message:
    message: Message = strict_json.loads(str(await asyncio.wait_for(link.recv(), 10)).encode())
    if message["type"] != "welcome":
        error = of_error(message)
        if message.get("code") in ("UNAUTHENTICATED", "PERMISSION_DENIED", "INVALID_ARGUMENT"):
            raise Final(error)
        raise ConnectionResetError(str(error))
    return message


def _refused(error: InvalidStatus) -> TaskMQError:
    try:
        value = strict_json.loads(bytes(error.response.body or b""))
    except ValueError:
        value = {}
    return of_error(value.get("error") if isinstance(value, dict) else None, error.response.status_code)


def _of_close(word: str) -> TaskMQError:
    kind = {"UNAUTHENTICATED": Unauthenticated, "PERMISSION_DENIED": PermissionDenied}.get(word)
    return ConfigError(f"the server refuses this worker: {word}") if kind is None else kind(word)
