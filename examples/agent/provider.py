"""A local stand-in for a model's API. It streams its answers, and rejects every third request with status 429."""

import asyncio
import json
from collections.abc import AsyncIterator
from itertools import cycle
from typing import Annotated

from fastapi import Body, FastAPI, Response
from fastapi.responses import StreamingResponse

TOKEN_DELAY = 0.1
TOKENS_PER_ANSWER = 600

api = FastAPI()
rejections = cycle([False, True, False])


@api.post("/complete")
async def complete(item: Annotated[str, Body()], findings: Annotated[list[str], Body()]) -> Response:
    """Answer with a line of JSON for each word, for each tool call, and for the used tokens."""
    if next(rejections):
        return Response(status_code=429, headers={"Retry-After": "1"})

    async def lines() -> AsyncIterator[str]:
        text = f"I have {len(findings)} findings and will get a quote." if findings else f"Let me look for {item}."
        text_parts = [{"text": f"{word} "} for word in text.split()]
        tool_parts = [{"tool": name} for name in (() if findings else ("search", "stock", "price"))]
        for part in (*text_parts, *tool_parts, {"tokens": TOKENS_PER_ANSWER}):
            await asyncio.sleep(TOKEN_DELAY)
            yield f"{json.dumps(part)}\n"

    return StreamingResponse(lines(), media_type="application/jsonl")
