"""A stand-in for a language model's API. It answers 429 above its limits on requests and tokens."""

import asyncio
import math
import time
from collections import deque
from typing import Annotated

from fastapi import Body, FastAPI, HTTPException

from examples.documents import settings

api = FastAPI()
recent_calls: deque[tuple[float, int]] = deque()


@api.post("/complete")
async def complete(text: Annotated[str, Body()], max_tokens: Annotated[int, Body(ge=0)]) -> dict[str, str | int]:
    now, tokens = time.monotonic(), len(text) // 4 + max_tokens * 9 // 10
    while recent_calls and recent_calls[0][0] <= now - settings.PERIOD:
        recent_calls.popleft()
    if len(recent_calls) >= settings.REQUESTS or sum(cost for _, cost in recent_calls) + tokens > settings.TOKENS:
        wait = recent_calls[0][0] + settings.PERIOD - now if recent_calls else settings.PERIOD
        raise HTTPException(429, "rate limit exceeded", {"Retry-After": str(math.ceil(wait))})
    recent_calls.append((now, tokens))
    await asyncio.sleep(0.1)
    return {"text": " ".join(text.split()[:6]) + " …", "tokens": tokens}
