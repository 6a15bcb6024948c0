"""Clients that stall, never read or never stop are disconnected without affecting others."""

import http.client
import json
import select
import socket
import sqlite3
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest
from websockets.client import ClientProtocol
from websockets.exceptions import ConnectionClosed
from websockets.uri import parse_uri

from taskmq._protocol.codes import SUBPROTOCOL
from taskmq._server.http import protocols
from taskmq._server.workers.limits import MAX_UNANSWERED
from taskmq._stores.sql.sqlite.connection import Settings as Url
from tests.unit.server.kit import LOOPBACK, Running, Socket, running, token


@contextmanager
def line(server: Running, *, room: int | None = None) -> Iterator[socket.socket]:
    """A TCP connection; ``room``: bytes that its side takes without being read."""
    with socket.socket() as client_socket:
        if room is not None:
            client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, room)
        client_socket.settimeout(10)
        client_socket.connect((LOOPBACK, server.port))
        yield client_socket


def until_closed(client_socket: socket.socket) -> bytes:
    """All that still comes."""
    received = b""
    try:
        while data := client_socket.recv(65536):
            received += data
    except ConnectionResetError:
        pass
    return received


HEAD = b"GET /healthz HTTP/1.1\r\nHost: x\r\n"


def test_incomplete_request_headers_time_out(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(protocols, "HEADER_SECONDS", 0.2)
    with line(server) as client_socket:
        client_socket.sendall(HEAD)
        assert until_closed(client_socket) == b""
    with line(server) as client_socket:  # the same for the second request of a connection
        client_socket.sendall(HEAD + b"\r\n" + HEAD)
        assert until_closed(client_socket).count(b"HTTP/1.1 200") == 1


@pytest.mark.parametrize(
    "lines", [b"x: y\r\n" * 100, b"x: %b\r\n" % (b"y" * 8200), b"x: " + b"y" * 900_000], ids=["101", "8 KiB", "endless"]
)
def test_excessive_headers_are_rejected(server: Running, lines: bytes) -> None:
    with line(server) as client_socket:
        try:
            client_socket.sendall(HEAD + lines + b"\r\n")
        except BrokenPipeError, ConnectionResetError:
            pass
        raw_response = until_closed(client_socket)  # none, where the refused rest reset the line
        assert not raw_response or raw_response.startswith(b"HTTP/1.1 431")
    with line(server) as client_socket:
        client_socket.sendall(HEAD + b"x: y\r\n" * 98 + b"Connection: close\r\n\r\n")
        assert until_closed(client_socket).startswith(b"HTTP/1.1 200")


@pytest.mark.parametrize(
    "bad", [b"x: a\rb\r\n", b"x: a\x00b\r\n", b"x : a\r\n", b"Content-Length: 1\r\nContent-Length: 2\r\n"]
)
def test_ambiguous_headers_are_rejected(server: Running, bad: bytes) -> None:
    with line(server) as client_socket:
        client_socket.sendall(HEAD + bad + b"\r\n")
        assert until_closed(client_socket).startswith(b"HTTP/1.1 400")


def test_request_id_cannot_inject_response_header(server: Running) -> None:
    injected = server.http.get("/v1/tasks", headers={"Request-Id": "a%0d%0aSet-Cookie: x=1"})
    assert "set-cookie" not in injected.headers
    assert len(injected.headers["request-id"]) == 32


def test_stalled_body_times_out(tmp_path: Path) -> None:
    with running(tmp_path, body_idle=0.2) as own_server, line(own_server) as client_socket:
        client_socket.sendall(
            b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nIdempotency-Key: k\r\n"
            b"Content-Length: 100\r\nAuthorization: Bearer %b\r\n\r\n{" % own_server.token.encode()
        )
        assert until_closed(client_socket).startswith(b"HTTP/1.1 400")


def test_slow_body_times_out(tmp_path: Path) -> None:
    with running(tmp_path, body_idle=0.5) as own_server, line(own_server) as client_socket:
        client_socket.sendall(
            b"POST /v1/tasks HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\nIdempotency-Key: k\r\n"
            b"Content-Length: 100000\r\nAuthorization: Bearer %b\r\n\r\n" % own_server.token.encode()
        )
        for _ in range(1000):
            client_socket.sendall(b" ")
            if select.select([client_socket], [], [], 0.02)[0]:
                break
        assert client_socket.recv(65536).startswith(b"HTTP/1.1 400")


def test_a_flood_of_pings_ends_a_connection(server: Running) -> None:
    with Socket(server) as worker:
        worker.hello()
        with suppress(ConnectionClosed):  # the server may be quicker than the last ones
            for i in range(12):
                worker.link.ping(str(i))
        assert worker.closed() == (1008, "PING_FLOOD")


def test_non_reading_worker_is_disconnected(tmp_path: Path) -> None:
    with (
        running(tmp_path, write_stall=0.3, heartbeat_timeout=60.0) as own_server,
        line(own_server, room=4096) as client_socket,
    ):
        uri = parse_uri(f"ws://{LOOPBACK}:{own_server.port}/v1/workers/connect")
        talk = ClientProtocol(uri, subprotocols=[SUBPROTOCOL])  # type: ignore[list-item]
        request = talk.connect()
        request.headers["Authorization"] = f"Bearer {own_server.token}"
        talk.send_request(request)
        client_socket.sendall(b"".join(talk.data_to_send()))
        talk.receive_data(client_socket.recv(65536))
        say(talk, client_socket, type="hello", protocol=1, worker_id="w", capabilities=[{"handler": "h"}], capacity=1)
        items = [{"task_id": "0" * 32, "epoch": 1}] * 1000
        ref, sent = 0, time.monotonic()
        try:
            while time.monotonic() - sent < 10:  # each answer is as long as its question
                say(talk, client_socket, type="release", ref=(ref := ref + 1), items=items)
        except OSError:  # it has been let go, or it is not read from any more, being 64 answers behind
            pass
        assert until_gone(own_server)
        with Socket(own_server) as other:
            assert other.hello()["type"] == "welcome"


def say(talk: ClientProtocol, client_socket: socket.socket, **message: object) -> None:
    talk.send_text(json.dumps(message).encode())
    client_socket.settimeout(1.5)
    client_socket.sendall(b"".join(talk.data_to_send()))


def until_gone(tenant: Running) -> bool:
    """Whether the server has no connection any more, within half a minute."""
    end = time.monotonic() + 30
    while tenant.application.hub.connections and time.monotonic() < end:
        time.sleep(0.02)
    return not tenant.application.hub.connections


def test_server_reads_at_most_64_pending_requests(tmp_path: Path) -> None:
    """While the database hangs, the 65th message waits in the socket; afterwards each gets its answer."""
    with running(tmp_path, store_timeout=20.0) as own_server, Socket(own_server) as worker:
        worker.hello()
        own_server.submit("k")
        task = worker.take()
        path = Url(own_server.settings.database_url).path
        with closing(sqlite3.connect(path, isolation_level=None)) as lock:
            lock.execute("BEGIN IMMEDIATE")
            for ref in range(10, 100):
                worker.say(type="start", ref=ref, **token(task))
            (connection,) = own_server.application.hub.connections
            end = time.monotonic() + 5
            while connection.unanswered < MAX_UNANSWERED and time.monotonic() < end:
                time.sleep(0.01)
            worker.say(type="renew", ref=100, items=[])
            with pytest.raises(TimeoutError):
                worker.hear(0.3)
            assert connection.unanswered == MAX_UNANSWERED
            lock.execute("ROLLBACK")
        refs = [worker.hear()["ref"] for _ in range(91)]
        assert sorted(refs) == list(range(10, 101))


@pytest.mark.parametrize(("path", "size"), [("/v1/tasks", 1_048_577), ("/v1/tasks:batch", 8 * 1_048_576 + 1)])
def test_oversized_body_gets_413_instead_of_reset(server: Running, path: str, size: int) -> None:
    """A caller who reads only after sending everything receives the 413, and not a reset connection."""
    for _ in range(5):
        with closing(http.client.HTTPConnection(LOOPBACK, server.port, timeout=10)) as connection:
            headers = {"Content-Type": "application/json", "Authorization": f"Bearer {server.token}"}
            connection.request("POST", path, b" " * size, {**headers, "Idempotency-Key": "k"})
            response = connection.getresponse()
            assert (response.status, json.loads(response.read())["error"]["code"]) == (413, "PAYLOAD_TOO_LARGE")
            assert response.headers["Connection"] == "close"
