"""The thread-safe wrapper of a worker's WebSocket connection."""

import asyncio

import pytest
from websockets.asyncio.client import connect
from websockets.asyncio.server import serve
from websockets.exceptions import InvalidStatus

from taskmq._protocol.codes import SUBPROTOCOL
from taskmq.client.connection import OpenSocket, _Connect
from tests.unit.server.kit import Running


def test_closing_a_closed_connection_starts_no_task(tenant: Running) -> None:
    """The call can arrive while the event loop shuts down, when a new task would be destroyed with a warning."""
    url = f"ws{tenant.url.removeprefix('http')}/v1/workers/connect"
    headers = {"Authorization": f"Bearer {tenant.token}"}

    async def scenario() -> None:
        async with connect(url, additional_headers=headers, subprotocols=[SUBPROTOCOL]) as link:
            socket = OpenSocket(link)
        earlier_tasks = asyncio.all_tasks()
        socket.close()
        assert asyncio.all_tasks() == earlier_tasks

    asyncio.run(scenario())


def test_redirect_is_not_followed():
    paths = []

    def redirect(connection, request):
        paths.append(request.path)
        response = connection.respond(307, "")
        response.headers["Location"] = "/elsewhere"
        return response

    async def scenario():
        async with serve(None, "127.0.0.1", 0, process_request=redirect) as server:
            with pytest.raises(InvalidStatus, match="307"):
                await _Connect(f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/first")

    asyncio.run(scenario())
    assert paths == ["/first"]
