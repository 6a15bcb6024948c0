"""The agent: it asks a model, calls tools in parallel, awaits a child and a person, and refunds if shipping fails."""

import asyncio
import os

from examples.agent.services import CarrierError, call_tool, complete
from taskmq import App, Budget, Limit, QueueConfig, Retry, current

FREE_TOKENS, PAID_TOKENS, TOP_UP_TOKENS = 2000, 1_000_000, 5000
PROVIDER_LIMIT = Limit("provider", cost=2000)
TOOL_RETRY = Retry(max_attempts=3, base="200ms")
MAX_TURNS, MAX_REMINDERS = 10, 3
DAY = os.environ.get("AGENT_DAY", "1d")

# Only this queue has a budget, so a customer without tokens can still approve a purchase.
app = App(
    os.environ.get("TASKMQ_URL", "sqlite:///agent.db"),
    queues={"models": QueueConfig(partition_budget=Budget(FREE_TOKENS, "month"))},
    limits={"provider": {"budget": "60000/m"}},  # a change also covers the tasks that are waiting
)


@app.task(name="research", queue="models", limit=PROVIDER_LIMIT)
async def research(item: str) -> list[str]:
    """Ask the model, and call its tools. All turns are in one task, so begun research finishes before new research."""
    task = current()
    retrying = task.using(retry=TOOL_RETRY)
    findings: list[str] = []

    async def ask_model(turn: int) -> list[str]:
        """Stream the model's words to the reader, and return the names of the tools to call."""
        task.emit({"turn": turn})  # if this checkpoint runs again, the page discards the turn's earlier words
        tool_names = []
        async for part in complete(item, findings):
            if "text" in part:
                task.emit(part)
            elif "tool" in part:
                tool_names.append(part["tool"])
            else:
                task.add_cost(part["tokens"])  # inside the checkpoint, so the cost is stored with its result
        return tool_names

    for turn in range(MAX_TURNS):
        if not (tool_names := await retrying.acheckpoint(f"model-{turn}", ask_model, turn)):
            break
        findings += await asyncio.gather(
            *(retrying.acheckpoint(f"{name}-{turn}", call_tool, name, item) for name in tool_names)
        )
    return findings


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
    retrying = task.using(retry=TOOL_RETRY)
    child = await task.aspawn("research", research.message(item))
    task.emit({"research": child.id})
    findings = await task.aresult(child)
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
