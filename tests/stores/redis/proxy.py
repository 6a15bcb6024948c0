"""A proxy with a fixed address in front of Redis servers, which can drop traffic."""

import contextlib
import socket
import threading
from pathlib import Path

from tests.support.servers import RedisServer


class Front:
    """Leads each new connection to the server of the moment.

    ``path``  its socket        ``cuts``  how many replies it has lost by ``cut``
    """

    def __init__(self, server: RedisServer, folder: Path) -> None:
        self.path = f"{folder}/front.sock"
        self.cuts = 0
        self._sign: bytes | None = None
        self._mutex = threading.Lock()
        self._server = server
        self._silent = threading.Event()
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(self.path)
        self._listener.listen()
        threading.Thread(target=self._accept, daemon=True).start()

    def cut(self, operation: str, lua: str) -> None:
        """Pass the next call of this script on, without Lua the next transaction, and cut the connection instead of
        its reply.
        """
        self._sign = f"_{operation}\r\n".encode() if lua == "on" else b"\r\nEXEC\r\n"

    def lead_to(self, server: RedisServer) -> None:
        """From now on new connections lead there; those that there are stay where they are."""
        self._server = server

    def forget(self) -> None:
        """Silently drop all traffic on the existing connections."""
        self._silent.set()
        self._silent = threading.Event()

    def close(self) -> None:
        self._listener.close()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                server = socket.socket(socket.AF_UNIX)
                server.connect(self._server.socket)
                cut = threading.Event()
                for work in (self._forward, self._backward):
                    threading.Thread(target=work, args=(client, server, cut, self._silent), daemon=True).start()

    def _forward(
        self, client: socket.socket, server: socket.socket, cut: threading.Event, silent: threading.Event
    ) -> None:
        tail = b""
        with contextlib.suppress(OSError):
            while data := client.recv(1 << 20):
                if silent.is_set():
                    continue
                with self._mutex:
                    if self._sign is not None and self._sign in tail + data:
                        self._sign = None
                        self.cuts += 1
                        cut.set()
                    tail = data[1 - len(self._sign) :] if self._sign else b""
                server.sendall(data)
        server.close()

    @staticmethod
    def _backward(client: socket.socket, server: socket.socket, cut: threading.Event, silent: threading.Event) -> None:
        with contextlib.suppress(OSError):
            while (data := server.recv(1 << 20)) and not cut.is_set():
                if not silent.is_set():
                    client.sendall(data)
        for side in (client, server):
            with contextlib.suppress(OSError):
                side.shutdown(socket.SHUT_RDWR)
            side.close()
