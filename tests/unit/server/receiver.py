"""A real HTTP server that receives tasks, as a user would write one."""

import json
import queue
import ssl
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any, NamedTuple


class Request(NamedTuple):
    """What has come."""

    headers: dict[str, str]
    body: bytes
    path: str

    @property
    def event(self) -> dict[str, Any]:
        event: dict[str, Any] = json.loads(self.body)
        return event


Answer = tuple[int, dict[str, str], bytes]
Decide = Callable[[Request], Answer]
OK: Answer = (204, {}, b"")


def say(value: Any, status: int = 200, **headers: str) -> Answer:
    return status, {"Content-Type": "application/json", **headers}, json.dumps(value).encode()


class Receiver:
    """``decide`` answers; ``heard`` has every request in its order. ``ended``: of ``connections``."""

    def __init__(self, decide: Decide, port: int, host: str, certificate: tuple[str, str] | None) -> None:
        self.decide = decide
        self.heard: queue.SimpleQueue[Request] = queue.SimpleQueue()
        self.connections = 0
        self.ended = 0
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def setup(self) -> None:
                receiver.connections += 1
                super().setup()

            def finish(self) -> None:
                super().finish()
                receiver.ended += 1

            def do_POST(self) -> None:
                body = self.rfile.read(int(self.headers["Content-Length"]))
                headers = {name.lower(): value for name, value in self.headers.items()}
                request = Request(headers, body, self.path)
                receiver.heard.put(request)
                status, fields, content = receiver.decide(request)
                self.send_response(status)
                for name, value in {**fields, "Content-Length": str(len(content))}.items():
                    self.send_header(name, value)
                with suppress(ConnectionError):  # the sender has stopped waiting
                    self.end_headers()
                    self.wfile.write(content)

            def log_message(self, format: str, *args: Any) -> None:  # noqa: A002
                pass

        self._server = ThreadingHTTPServer((host, port), Handler)
        self._server.daemon_threads = True
        if certificate is not None:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            context.load_cert_chain(*certificate)
            self._server.socket = context.wrap_socket(self._server.socket, server_side=True)
        self.port = self._server.server_address[1]
        self.url = f"http{'s' if certificate else ''}://{host}:{self.port}"
        threading.Thread(target=self._server.serve_forever, args=(0.02,), daemon=True).start()

    def hear(self) -> Request:
        return self.heard.get(timeout=15)

    def close(self) -> None:
        self._server.shutdown()
        self._server.server_close()


@contextmanager
def receiving(
    decide: Decide = lambda _: OK, port: int = 0, host: str = "127.0.0.1", certificate: tuple[str, str] | None = None
) -> Iterator[Receiver]:
    """``certificate``: files of a certificate and its key."""
    receiver = Receiver(decide, port, host, certificate)
    try:
        yield receiver
    finally:
        receiver.close()
