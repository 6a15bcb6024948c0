"""Connections to a target: made to an address that was checked, used again while they are fresh, never redirected.

h11 speaks HTTP/1.1, as for the server's own answers. Each connection has one request at a time.
"""

from __future__ import annotations

import asyncio
import ssl
import time
from contextlib import suppress
from functools import cache
from typing import NamedTuple

import h11

from taskmq import __version__
from taskmq.server.push.allowlist import Hosts, Place

CONNECTING = 5.0
"""Seconds for the connection and its TLS; a reservation lasts twice as long."""
FRESH = 4.0
"""Seconds for which an idle connection is used again. Many servers close one after five."""


class Answer(NamedTuple):
    """What a target said. ``body`` None: it is larger than it may be."""

    status: int
    headers: dict[str, str]
    body: bytes | None


class NoAnswer(Exception):
    """The connection ended, or what came was not HTTP."""


class Line:
    """One connection."""

    def __init__(self, place: Place, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.place = place
        self._reader = reader
        self._writer = writer
        self._http = h11.Connection(h11.CLIENT)
        self.used = False
        self.idle_since = 0.0

    async def post(self, headers: dict[str, str], body: bytes, most: int) -> Answer:
        """Send a request and hear the answer, of its body at most so many bytes; raises NoAnswer."""
        own = {"host": self.place.host, "user-agent": f"taskmq/{__version__}", "content-length": str(len(body))}
        request = h11.Request(method="POST", target=self.place.path, headers=list((own | headers).items()))
        parts = (request, h11.Data(data=body), h11.EndOfMessage())
        self._writer.write(b"".join(self._http.send(part) or b"" for part in parts))
        with suppress(OSError):  # who refuses a body may have answered before its end
            await self._writer.drain()
        try:
            return await self._hear(most)
        except (OSError, h11.RemoteProtocolError) as error:
            raise NoAnswer(f"the connection ended without an answer: {str(error) or type(error).__name__}") from None

    async def _hear(self, most: int) -> Answer:
        status, headers, body = 0, dict[str, str](), bytearray()
        while True:
            event = self._http.next_event()
            if event is h11.NEED_DATA:
                self._http.receive_data(await self._reader.read(65536))
            elif isinstance(event, h11.Response):
                status = event.status_code
                headers = {name.decode("latin-1"): value.decode("latin-1") for name, value in event.headers}
            elif isinstance(event, h11.Data):
                body += event.data
                if len(body) > most:
                    return Answer(status, headers, None)
            elif isinstance(event, h11.EndOfMessage):
                return Answer(status, headers, bytes(body))
            elif isinstance(event, h11.ConnectionClosed):
                raise h11.RemoteProtocolError("closed")

    def again(self) -> bool:
        """Make it ready for the next request; False: it cannot be used again."""
        if self._http.our_state is not h11.DONE or self._http.their_state is not h11.DONE:
            return False
        self._http.start_next_cycle()
        self.used, self.idle_since = True, time.monotonic()
        return True

    def fresh(self) -> bool:
        """Whether it is probably still open at the other end."""
        return time.monotonic() - self.idle_since < FRESH and not self._reader.at_eof()

    def close(self) -> None:
        """At once: nothing is left to be said."""
        self._writer.transport.abort()


@cache
def trust() -> ssl.SSLContext:
    """The system's authorities, or those of SSL_CERT_FILE: read once, for that takes long."""
    return ssl.create_default_context()


class Lines:
    """The connections to one target."""

    def __init__(self, hosts: Hosts, url: str) -> None:
        self._hosts = hosts
        self.url = url
        self._idle: list[Line] = []

    async def take(self, *, new: bool = False) -> Line:
        """A connection that stands; raises Refused, OSError, TimeoutError."""
        place = self._hosts.place(self.url)
        while self._idle and not new:
            line = self._idle.pop()
            if line.fresh() and line.place == place:  # the URL may have been changed while it was busy
                return line
            line.close()
        addresses = await self._hosts.addresses(place)
        async with asyncio.timeout(CONNECTING):
            return await self._connect(place, addresses)

    async def _connect(self, place: Place, addresses: list[str]) -> Line:
        tls = {"ssl": trust(), "server_hostname": place.name} if place.scheme == "https" else {}
        for address in addresses[:-1]:
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CONNECTING / len(addresses)):
                    return Line(place, *await asyncio.open_connection(address, place.port, **tls))  # type: ignore[arg-type]
        return Line(place, *await asyncio.open_connection(addresses[-1], place.port, **tls))  # type: ignore[arg-type]

    def give_back(self, line: Line) -> None:
        """It has answered."""
        if line.again():
            self._idle.append(line)
        else:
            line.close()

    def tidy(self) -> None:
        """Close those that will not be used again."""
        self._idle, idle = [], self._idle
        for line in idle:
            if line.fresh():
                self._idle.append(line)
            else:
                line.close()

    def close(self) -> None:
        """Close those that are idle."""
        while self._idle:
            self._idle.pop().close()
