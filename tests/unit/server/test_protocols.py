"""The overrides of uvicorn's protocols release the connection of a peer that does not read."""

import asyncio
import socket
import ssl

import pytest
import uvicorn
from uvicorn.server import ServerState

from taskmq._server.http import protocols
from tests.support.servers import openssl

BODY = bytes(2_000_000)
UPGRADE = (
    b"Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)


async def wait_until_closed(state):
    """Wait for up to five seconds, which is less than the timeouts of asyncio and uvicorn."""
    for _ in range(500):
        await asyncio.sleep(0.01 if state.connections else 0)


@pytest.mark.parametrize("headers", [b"", UPGRADE], ids=["HTTP", "WebSocket"])
def test_connection_with_unread_data_is_aborted(monkeypatch, headers):
    monkeypatch.setattr(protocols, "STALL_SECONDS", 0.05)
    has_responded, state = asyncio.Event(), ServerState()

    async def application(scope, receive, send):
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200})
            await send({"type": "http.response.body", "body": BODY})
        else:
            await send({"type": "websocket.accept"})
            await send({"type": "websocket.send", "bytes": BODY})
        has_responded.set()

    async def serve_until_closed(server_socket):
        config = uvicorn.Config(application, ws=protocols.SocketProtocol, log_config=None)
        protocol = protocols.HttpProtocol(config=config, server_state=state, app_state={})
        await asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, server_socket)
        await has_responded.wait()
        await wait_until_closed(state)

    client_socket, server_socket = socket.socketpair()
    with client_socket, server_socket:
        client_socket.sendall(b"GET / HTTP/1.1\r\nHost: x\r\n%b\r\n" % headers)
        asyncio.run(serve_until_closed(server_socket))
        assert server_socket.fileno() == -1


def test_shutdown_aborts_an_idle_tls_connection(monkeypatch, tmp_path):
    monkeypatch.setattr(protocols, "TLS_SHUTDOWN_SECONDS", 0.05)
    openssl(
        tmp_path, "req", "-x509", "-newkey", "ed25519", "-nodes", "-keyout", "key", "-out", "cert", "-subj", "/CN=x"
    )
    config = uvicorn.Config(
        lambda scope, receive, send: None,
        ssl_certfile=tmp_path / "cert",
        ssl_keyfile=tmp_path / "key",
        interface="asgi3",
        log_config=None,
    )
    state, context = ServerState(), ssl.create_default_context(cafile=tmp_path / "cert")
    config.load()

    async def scenario(client_socket, server_socket):
        protocol = protocols.HttpProtocol(config=config, server_state=state, app_state={})
        tls_socket, _ = await asyncio.gather(
            asyncio.to_thread(context.wrap_socket, client_socket, server_hostname="x"),
            asyncio.get_running_loop().connect_accepted_socket(lambda: protocol, server_socket, ssl=config.ssl),
        )
        with tls_socket:
            protocol.shutdown()
            await wait_until_closed(state)
            assert server_socket.fileno() == -1

    asyncio.run(scenario(*socket.socketpair()))
