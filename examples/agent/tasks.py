"""The agent: it asks a model, calls tools in parallel, awaits a child and a person, and refunds if shipping fails."""

from __future__ import annotations

import asyncio
import os

from examples.agent.services import CarrierError, ToolCall, call_tool, complete
from taskmq import App, Retry, current

app = App(os.environ.get("TASKMQ_URL", "sqlite:///agent.db"))

MAX_TURNS, MAX_REMINDERS = 10, 3
DAY = os.environ.get("AGENT_DAY", "1d")


async def ask_model(item: str, findings: list[str], turn: int) -> list[ToolCall]:
    """Stream the model's words to the reader, and return its tool calls."""
    current().emit({"turn": turn})  # if this step runs again after a crash, the page discards the turn's earlier words
    calls = []
    async for part in complete(item, findings):
        if isinstance(part, ToolCall):
            calls.append(part)
        else:
            current().emit({"text": part})
    return calls


@app.task(name="render_quote", queue="gpu")
def render_quote(findings: list[str]) -> str:
    """Render a quote, on workers with other hardware."""
    return f"a quote from {len(findings)} findings"


async def wait_for_approval(item: str) -> bool:
    """Return a person's decision, with a reminder after each day without one."""
    task = current()
    for day in range(MAX_REMINDERS):
        try:
            return await task.areceive(f"decision-{day}", topic="decisions", timeout=DAY, type=bool)
        except TimeoutError:
            await task.acheckpoint(f"remind-{day}", call_tool, "remind", item)
    return False


@app.task(name="purchase")
async def purchase(item: str) -> str:
    """Research an item, and buy it if a person approves."""
    task = current()
    retrying = task.using(retry=Retry(max_attempts=3, base="200ms"))
    findings: list[str] = []
    for turn in range(MAX_TURNS):
        calls = await retrying.acheckpoint(f"model-{turn}", ask_model, item, findings, turn)
        if not calls:
            break
        steps = (retrying.acheckpoint(f"{call.name}-{turn}", call_tool, call.name, item) for call in calls)
        findings += await asyncio.gather(*steps)
    quote = await task.aresult(await task.aspawn("quote", render_quote.message(findings)))
    task.emit({"quote": quote})
    if not await wait_for_approval(item):
        return "rejected"
    await retrying.acheckpoint("charge", call_tool, "charge", item)
    try:
        await retrying.acheckpoint("ship", call_tool, "ship", item)
    except CarrierError:
        await retrying.acheckpoint("refund", call_tool, "refund", item)
        return "refunded"
    return "shipped"
