"""The client of the language model, and local stand-ins for the tools that the model calls."""

import asyncio
import json
import os
from collections.abc import AsyncIterator
from typing import Any

import httpx2

from taskmq import Defer

PROVIDER_URL = os.environ.get("PROVIDER_URL", "http://127.0.0.1:8000/provider")
TOOL_DELAY = 0.1


class CarrierError(Exception):
    """The carrier has rejected a parcel."""


async def complete(item: str, findings: list[str]) -> AsyncIterator[dict[str, Any]]:
    """Stream the parts of the model's answer. Status 429 pauses all tasks that use the provider's limit."""
    request = {"item": item, "findings": findings}
    async with (
        httpx2.AsyncClient(base_url=PROVIDER_URL) as client,
        client.stream("POST", "/complete", json=request) as response,
    ):
        if response.status_code == httpx2.codes.TOO_MANY_REQUESTS:
            raise Defer(int(response.headers["Retry-After"]), limit=True)
        async for line in response.raise_for_status().aiter_lines():
            yield json.loads(line)


async def call_tool(name: str, item: str) -> str:
    """Call a tool. A real call would pass the task id and the checkpoint's name as an idempotency key."""
    await asyncio.sleep(TOOL_DELAY)
    if name == "ship" and "anvil" in item:
        raise CarrierError(f"{item} is too heavy")
    print(f"tool: {name}", flush=True)
    return f"{name} done"
