"""A proxy with a fixed address that can withhold responses or switch to another server."""

from __future__ import annotations

import selectors
import socket
import threading
from contextlib import suppress

Address = tuple[str, int] | str
"""Host and port, or the path of a socket."""


class Proxy:
    """Forwards connections to ``target``. ``kept_back`` is released for each withheld response."""

    def __init__(self, target: Address) -> None:
        self.target = target
        self.kept_back = threading.Semaphore(0)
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
                    if source is server and self._silent:
                        self.kept_back.release()
                    else:
                        key.data.sendall(data)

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

    def close(self) -> None:
        """End it, and every connection."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        self.cut()
        for thread in self._threads:
            thread.join(5)
