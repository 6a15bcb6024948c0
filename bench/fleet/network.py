"""A proxy that delays responses like a network, for hundreds of connections.

It has one thread. With a thread for each connection, the wait for the GIL would exceed the delay on a busy machine.
"""

import select
import socket
import threading
import time
from collections import deque
from contextlib import suppress
from dataclasses import dataclass, field

from tests.support.counting_proxy import proxied_url

IDLE_TIMEOUT, RETRY_INTERVAL = 0.1, 0.001


@dataclass
class _Endpoint:
    """One of a connection's two sockets, with the bytes that it has yet to send."""

    connection: socket.socket
    is_client: bool
    peer: _Endpoint = field(init=False)
    unsent: bytes = b""
    awaits_response: bool = False


class Network:
    """Forwards a loopback port to the Unix socket in a store's URL. ``url`` leads to the same store through it.

    ``delay`` is added to each response, in seconds. ``round_trips`` counts the requests that follow a response.
    """

    def __init__(self, url: str) -> None:
        self.delay, self.round_trips = 0.0, 0
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=256)
        self.url, self._socket_path = proxied_url(url, self._listener.getsockname()[1])
        self._poller = select.epoll()
        self._poller.register(self._listener, select.EPOLLIN)
        self._endpoints: dict[int, _Endpoint] = {}
        self._sends: deque[tuple[float, _Endpoint]] = deque()
        """The endpoints with unsent bytes, and when to send these."""
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="network", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Close all connections."""
        self._is_closed = True
        self._thread.join()
        for endpoint in self._endpoints.values():
            endpoint.connection.close()
        self._listener.close()
        self._poller.close()

    def _run(self) -> None:
        while not self._is_closed:
            if not (events := self._poller.poll(0 if self._sends else IDLE_TIMEOUT)) and self._sends:
                # The timeout of epoll has a resolution of only a millisecond.
                select.select([self._poller], [], [], max(0, self._sends[0][0] - time.monotonic()))
            for descriptor, _ in events:
                if descriptor in self._endpoints:
                    self._receive(self._endpoints[descriptor])
                elif descriptor == self._listener.fileno():
                    self._accept()
            while self._sends and self._sends[0][0] <= time.monotonic():
                self._send(self._sends.popleft()[1])

    def _accept(self) -> None:
        client = _Endpoint(self._listener.accept()[0], is_client=True)
        client.connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        server = _Endpoint(socket.socket(socket.AF_UNIX), is_client=False)
        server.connection.connect(self._socket_path)
        client.peer, server.peer = server, client
        for endpoint in (client, server):
            endpoint.connection.setblocking(False)
            self._endpoints[endpoint.connection.fileno()] = endpoint
            self._poller.register(endpoint.connection, select.EPOLLIN)

    def _receive(self, source: _Endpoint) -> None:
        target = source.peer
        try:
            data = source.connection.recv(1 << 16)
        except BlockingIOError:  # the event was for a closed socket with the same descriptor
            return
        except OSError:
            data = b""
        if not data:
            for endpoint in (source, target):
                del self._endpoints[endpoint.connection.fileno()]
                endpoint.connection.close()
            return
        self.round_trips += source.is_client and not source.awaits_response
        is_delayed, is_scheduled = target.awaits_response and self.delay, bool(target.unsent)
        source.awaits_response, target.awaits_response = source.is_client, False
        target.unsent += data
        if is_delayed and not is_scheduled:
            self._sends.append((time.monotonic() + self.delay, target))
        elif not is_scheduled:
            self._send(target)

    def _send(self, endpoint: _Endpoint) -> None:
        try:
            with suppress(BlockingIOError):
                endpoint.unsent = endpoint.unsent[endpoint.connection.send(endpoint.unsent) :]
        except OSError:  # closed
            return
        if endpoint.unsent:
            self._sends.append((time.monotonic() + RETRY_INTERVAL, endpoint))
