"""Local stand-ins for a language model and for the tools that it calls."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

TOKEN_DELAY = 0.1


@dataclass
class ToolCall:
    """The model's request to call a tool."""

    name: str


class CarrierError(Exception):
    """The carrier has rejected a parcel."""


async def complete(item: str, findings: list[str]) -> AsyncIterator[str | ToolCall]:
    """Stream the model's answer: words, and then any tool calls."""
    text = f"I have {len(findings)} findings and will get a quote." if findings else f"Let me look for {item}."
    for word in text.split():
        await asyncio.sleep(TOKEN_DELAY)
        yield f"{word} "
    for name in () if findings else ("search", "stock", "price"):
        yield ToolCall(name)


async def call_tool(name: str, item: str) -> str:
    """Call a tool. A real call would pass the task id and the checkpoint's name as an idempotency key."""
    await asyncio.sleep(TOKEN_DELAY)
    if name == "ship" and "anvil" in item:
        raise CarrierError(f"{item} is too heavy")
    print(f"tool: {name}", flush=True)
    return f"{name} done"
