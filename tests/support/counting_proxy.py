"""A proxy that counts round trips and connections, and can delay responses like a network.

Requests to PostgreSQL and MySQL are counted by parsing their protocols, so the counts do not depend on timing.
"""

import select
import socket
import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from urllib.parse import parse_qs, urlencode, urlsplit

Parser = Generator[int, bytes]
"""Yields the number of bytes that it needs next, and receives them."""


def _postgresql(count: Callable[[], None]) -> Parser:
    """Count Sync and Query messages, after each of which the client waits."""
    yield int.from_bytes((yield 4)) - 4  # the startup message has no type
    while True:
        header = yield 5
        if header[:1] in b"SQ":
            count()
        yield int.from_bytes(header[1:]) - 4


def _mysql(count: Callable[[], None]) -> Parser:
    """Count the packets that begin a command."""
    while True:
        header = yield 4
        if header[3] == 0:
            count()
        yield int.from_bytes(header[:3], "little")


def _is_closed_by_peer(connection: socket.socket) -> bool:
    poller = select.poll()
    poller.register(connection, getattr(select, "POLLRDHUP", select.POLLHUP))  # only Linux has POLLRDHUP
    return bool(poller.poll(0))


def proxied_url(url: str, port: int) -> tuple[str, str]:
    """Return a store's URL through a proxy on this loopback port, and the path of the store's Unix socket."""
    parts = urlsplit(url)
    options = {name: values[0] for name, values in parse_qs(parts.query).items()}
    if parts.scheme == "unix":
        return f"redis://127.0.0.1:{port}/0?{urlencode(options)}", parts.path
    if parts.scheme == "postgresql":
        socket_path, options["sslmode"] = f"{options.pop('host')}/.s.PGSQL.5432", "disable"
    else:
        socket_path = options.pop("unix_socket")
    return f"{parts.scheme}://{parts.username}@127.0.0.1:{port}{parts.path}?{urlencode(options)}", socket_path


class CountingProxy:
    """Forwards a loopback port to the Unix socket in a store's URL. ``url`` leads to the same store through it.

    ``round_trips`` excludes the login. ``connections`` is the number of open ones, and ``delay`` is added to each
    response, in seconds. Without ``exact``, requests are not parsed, which needs less CPU time.
    """

    def __init__(self, url: str, delay: float = 0.0, *, exact: bool = True) -> None:
        self.delay = delay
        self.round_trips = self.connections = self.most_connections = 0
        self._clients: set[socket.socket] = set()
        self._mutex = threading.Lock()
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.url, self._socket = proxied_url(url, self._listener.getsockname()[1])
        parsers = {"unix": None, "postgresql": _postgresql}
        self._parser = parsers.get(urlsplit(url).scheme, _mysql) if exact else None
        threading.Thread(target=self._accept, name="counting-proxy", daemon=True).start()

    def close(self) -> None:
        """Stop accepting connections. The open ones end when their clients close them."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def count(self, call: Callable[[], object]) -> int:
        """Return the number of round trips during a call."""
        before = self.round_trips
        call()
        return self.round_trips - before

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _add(self) -> None:
        with self._mutex:
            self.round_trips += 1

    def _add_client(self, client: socket.socket) -> None:
        """Count a connection. The maximum excludes closed connections whose threads have not noticed that yet."""
        with self._mutex:
            self._clients.add(client)
            self.connections += 1
            open_count = sum(not _is_closed_by_peer(connection) for connection in self._clients)
            self.most_connections = max(self.most_connections, open_count)

    def _remove_client(self, client: socket.socket) -> None:
        with self._mutex:
            self._clients.remove(client)
            self.connections -= 1

    def _serve(self, client: socket.socket) -> None:
        with client, socket.socket(socket.AF_UNIX) as server, suppress(OSError):
            client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            server.connect(self._socket)
            answered = threading.Event()
            answered.set()
            responses = threading.Thread(target=self._forward_responses, args=(server, client, answered), daemon=True)
            responses.start()
            self._add_client(client)
            try:
                self._forward_requests(client, server, answered)
            finally:
                self._remove_client(client)
                server.shutdown(socket.SHUT_RDWR)
                responses.join()

    def _forward_requests(self, client: socket.socket, server: socket.socket, answered: threading.Event) -> None:
        parser = self._parser(self._add) if self._parser else None
        needed, buffer = next(parser) if parser else 0, bytearray()
        while data := client.recv(1 << 20):
            if parser is not None:
                buffer += data
                while len(buffer) >= needed:
                    message = bytes(buffer[:needed])
                    del buffer[:needed]
                    needed = parser.send(message)
            elif answered.is_set():
                self._add()
            answered.clear()
            server.sendall(data)

    def _forward_responses(self, server: socket.socket, client: socket.socket, answered: threading.Event) -> None:
        with suppress(OSError):
            while data := server.recv(1 << 20):
                if self.delay and not answered.is_set():
                    time.sleep(self.delay)
                answered.set()
                client.sendall(data)
        with suppress(OSError):
            client.shutdown(socket.SHUT_RDWR)
