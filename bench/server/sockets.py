"""Simulated workers that claim, start and finish tasks as fast as the server responds."""

import asyncio
import json
from typing import Any

from websockets.asyncio.client import ClientConnection, connect

from bench.server.served import Served
from taskmq._protocol.codes import SUBPROTOCOL


class Worker:
    """One worker's socket."""

    def __init__(self, link: ClientConnection) -> None:
        self._link = link
        self._ref = 0

    @classmethod
    async def connected(cls, at: Served, capacity: int) -> Worker:
        """Connect a worker and send ``hello``."""
        headers = {"Authorization": f"Bearer {at.token}"}
        target = f"{at.url.replace('http', 'ws', 1)}/v1/workers/connect"
        link = await connect(
            target, additional_headers=headers, subprotocols=[SUBPROTOCOL], compression=None, open_timeout=60  # type: ignore[list-item]
        )  # fmt: skip
        capabilities = [{"handler": "bench"}]
        hello = {"type": "hello", "protocol": 1, "worker_id": "w", "capabilities": capabilities, "capacity": capacity}
        await link.send(json.dumps(hello))
        assert json.loads(await link.recv())["type"] == "welcome"
        return cls(link)

    async def ask(self, kind: str, **fields: Any) -> dict[str, Any]:
        """Send a request and return its reply, ignoring the server's notifications."""
        self._ref += 1
        await self._link.send(json.dumps({"type": kind, "ref": self._ref, **fields}))
        while True:
            reply: dict[str, Any] = json.loads(await self._link.recv())
            if reply.get("ref") == self._ref:
                return reply

    async def round(self, n: int) -> int:
        """Claim, start and finish up to n tasks, and return their number."""
        reply = await self.ask("claim", queues=["initial"], n=n)
        items = [{"task_id": task["task_id"], "epoch": task["epoch"]} for task in reply.get("tasks", [])]
        if len(items) == 1:
            await self.ask("start", **items[0])
            await self.ask("finish", **items[0], outcome="success")
        elif items:
            await self.ask("start", items=items)
            await self.ask("finish", items=[{**item, "outcome": "success"} for item in items])
        return len(items)

    async def close(self) -> None:
        """Close the connection."""
        await self._link.close()


async def workers(at: Served, count: int, capacity: int) -> list[Worker]:
    """Connect several workers, a few at a time."""
    workers: list[Worker] = []
    for start in range(0, count, 20):
        group_size = min(20, count - start)
        workers += await asyncio.gather(*(Worker.connected(at, capacity) for _ in range(group_size)))
    return workers
