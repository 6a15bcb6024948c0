"""A proxy with a fixed address that can withhold responses, slow or silence a connection, or switch servers."""

import selectors
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field

Address = tuple[str, int] | str
"""Host and port, or the path of a socket."""


@dataclass
class Silence:
    """The end of all traffic on one connection, as if its client's host were lost. Neither side is told.

    ``position`` receives each piece of data and whether it is a request. It returns how many of these bytes are the
    last to arrive, or None to let all of them pass.
    """

    position: Callable[[bytes, bool], int | None]
    has_begun: threading.Event = field(default_factory=threading.Event)
    client_has_left: threading.Event = field(default_factory=threading.Event)
    is_over: threading.Event = field(default_factory=threading.Event)
    """Set this to close the server's side of the connection."""


def after_bytes(count: int, *, of_requests: bool) -> Silence:
    """Return a silence that begins after this many more bytes in one direction."""

    def position(data: bytes, is_request: bool) -> int | None:
        nonlocal count
        if is_request != of_requests:
            return None
        count -= len(data)
        return len(data) + count if count < 0 else None

    return Silence(position)


class Proxy:
    """Forwards connections to ``target``. ``kept_back`` is released for each withheld response."""

    def __init__(self, target: Address) -> None:
        self.target = target
        self.kept_back = threading.Semaphore(0)
        self.silence: Silence | None = None
        self.bytes_per_second: float | None = None
        self._silent = False
        self._lock = threading.Lock()
        self._ends: set[socket.socket] = set()
        self._listener = socket.create_server(("127.0.0.1", 0), backlog=64)
        self.port = int(self._listener.getsockname()[1])
        self._threads = [threading.Thread(target=self._accept, daemon=True)]
        self._threads[0].start()

    def _accept(self) -> None:
        while True:
            try:
                client, _ = self._listener.accept()
            except OSError:  # closed
                return
            thread = threading.Thread(target=self._serve, args=(client,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.socket(socket.AF_UNIX if isinstance(self.target, str) else socket.AF_INET) as server:
            with suppress(OSError):  # either end is gone, or cut
                server.connect(self.target)
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                if self.bytes_per_second:  # a slow link does not acknowledge megabytes in advance
                    client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
                with self._lock:
                    self._ends |= {client, server}
                self._pass_on(client, server)
            with self._lock:
                self._ends -= {client, server}

    def _pass_on(self, client: socket.socket, server: socket.socket) -> None:
        with selectors.DefaultSelector() as selector:
            selector.register(client, selectors.EVENT_READ, server)
            selector.register(server, selectors.EVENT_READ, client)
            while True:
                for key, _ in selector.select():
                    source: socket.socket = key.fileobj  # type: ignore[assignment]
                    data = source.recv(65536)
                    if not data:
                        return
                    if (silence := self.silence) and (
                        count := self._begin(silence, data, source is client)
                    ) is not None:
                        key.data.sendall(data[:count])
                        with suppress(OSError):
                            while client.recv(65536):
                                pass
                        silence.client_has_left.set()
                        silence.is_over.wait()
                        return
                    if source is server and self._silent:
                        self.kept_back.release()
                    else:
                        key.data.sendall(data)
                    if self.bytes_per_second:
                        time.sleep(len(data) / self.bytes_per_second)

    def _begin(self, silence: Silence, data: bytes, is_request: bool) -> int | None:
        """Return the position in ``data`` at which the silence begins, or None if it does not begin there."""
        with self._lock:
            count = None if silence.has_begun.is_set() else silence.position(data, is_request)
            if count is not None:
                silence.has_begun.set()
            return count

    def keep_answers(self) -> None:
        """Keep forwarding requests, but withhold all responses."""
        self._silent = True

    def cut(self) -> None:
        """End every connection; new ones work."""
        with self._lock:
            for end in self._ends:
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)  # wakes the thread that serves it
        self._silent = False
        if self.silence is not None:
            self.silence.is_over.set()

    def close(self) -> None:
        """End it, and every connection."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()
        for thread in self._threads:
            thread.join(5)
