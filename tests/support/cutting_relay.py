"""A TCP relay that closes a connection in place of a response, as a restart or failover does."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress


class CuttingRelay:
    """Forwards ``port`` to another port of 127.0.0.1. ``is_cut`` decides for each part of a response."""

    def __init__(self, target_port: int, is_cut: Callable[[bytes], bool]) -> None:
        self.cut_count = 0
        self._target_port, self._is_cut = target_port, is_cut
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port: int = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):  # the relay is closed
            while True:
                threading.Thread(target=self._serve, args=(self._listener.accept()[0],), daemon=True).start()

    def _serve(self, client: socket.socket) -> None:
        with client, socket.create_connection(("127.0.0.1", self._target_port)) as server:
            requests = threading.Thread(target=self._forward, args=(client, server, lambda _: False), daemon=True)
            requests.start()
            self._forward(server, client, self._is_cut)
            requests.join()

    def _forward(self, source: socket.socket, target: socket.socket, is_cut: Callable[[bytes], bool]) -> None:
        with suppress(OSError):
            target.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 20):
                if is_cut(data):
                    self.cut_count += 1
                    break
                target.sendall(data)
        for end in (source, target):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()
