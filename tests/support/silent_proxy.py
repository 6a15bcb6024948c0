"""A proxy that can drop all traffic without closing connections.

This simulates a host that loses power or freezes, or a firewall that forgets an idle connection.
"""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress


class SilentProxy:
    """Listens on ``port`` of 127.0.0.1 and passes on what comes to the server that ``connect`` reaches."""

    def __init__(self, connect: Callable[[], socket.socket]) -> None:
        self._connect = connect
        self._mutex = threading.Lock()
        self._pairs: list[_Pair] = []
        self._dark = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, name="silent-proxy", daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):  # closed
            while True:
                client, _ = self._listener.accept()
                client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with self._mutex:
                    self._pairs.append(_Pair(client, self._connect(), self._dark))

    def forget(self, *, permanently: bool = False) -> None:
        """All connections fall silent; ``permanently``: those that are opened from now on, too."""
        with self._mutex:
            self._dark = permanently
            for pair in self._pairs:
                pair.dark = True

    def close(self) -> None:
        """End it, and every connection."""
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
        with self._mutex:
            for pair in self._pairs:
                pair.close()


class _Pair:
    """A client's connection and the server's; ``dark``: what one says does not reach the other."""

    def __init__(self, client: socket.socket, server: socket.socket, dark: bool) -> None:
        self.dark = dark
        self._ends = client, server
        self._threads = [
            threading.Thread(target=self._pass_on, args=direction, daemon=True)
            for direction in ((client, server), (server, client))
        ]
        for thread in self._threads:
            thread.start()

    def _pass_on(self, source: socket.socket, other: socket.socket) -> None:
        with suppress(OSError):  # one that died sends a reset
            while data := source.recv(65536):
                if not self.dark:
                    other.sendall(data)
        if not self.dark:
            with suppress(OSError):
                other.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        for end in self._ends:
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)
        for thread in self._threads:
            thread.join()
        for end in self._ends:
            end.close()


__all__ = ["SilentProxy"]
