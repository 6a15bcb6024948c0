"""The thread-safe wrapper of a worker's WebSocket connection."""

from __future__ import annotations

import asyncio

from websockets.asyncio.client import connect

from taskmq._protocol.codes import SUBPROTOCOL
from taskmq.client.connection import OpenSocket
from tests.server.kit import Running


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
