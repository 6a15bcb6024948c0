"""The agent's page and routes.

A real service would also check that a purchase belongs to the user, and the signatures of the payment provider's
webhooks, which the page sends here itself.
"""

import json
from collections.abc import AsyncIterator
from datetime import datetime
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, Header, Request
from fastapi import Path as PathParameter
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from pydantic import AwareDatetime, BaseModel, Field

from examples.agent import provider
from examples.agent.tasks import PAID_TOKENS, TOP_UP_TOKENS, app, purchase
from taskmq import Budget, InvalidArgument, MessageConflict, TaskFinished, TaskNotFound

CUSTOMER_PATTERN = r"^\w{1,50}$"
Customer = Annotated[str, PathParameter(pattern=CUSTOMER_PATTERN)]


class Subscription(BaseModel):
    """The payment provider's event for a new subscription, which is renewed each month from ``billing_anchor``."""

    customer: str = Field(pattern=CUSTOMER_PATTERN)
    billing_anchor: AwareDatetime


class Payment(BaseModel):
    """The payment provider's event for a top-up."""

    customer: str = Field(pattern=CUSTOMER_PATTERN)
    id: str = Field(pattern=r"^[\w-]{1,100}$")


class Usage(BaseModel):
    """A customer's tokens in the current month."""

    plan: str
    spent: int
    credit: int
    remaining: int | None
    resets_at: datetime | None


api = FastAPI()
api.mount("/provider", provider.api)


@api.exception_handler(InvalidArgument)
@api.exception_handler(TaskNotFound)
@api.exception_handler(TaskFinished)
@api.exception_handler(MessageConflict)
async def reject(request: Request, error: Exception) -> JSONResponse:
    """Report an unknown purchase, or a decision that comes too late."""
    return JSONResponse({"detail": str(error)}, 404 if isinstance(error, InvalidArgument | TaskNotFound) else 409)


@api.get("/")
async def page() -> FileResponse:
    """Return the page."""
    return FileResponse(Path(__file__).with_name("index.html"))


@api.post("/customers/{customer}/purchases", status_code=202)
async def start(customer: Customer, item: Annotated[str, Body(embed=True, max_length=200)]) -> dict[str, str]:
    """Start the agent. Its children belong to the same customer."""
    return {"id": (await purchase.using(partition=customer).aenqueue(item)).id}


@api.get("/customers/{customer}/usage")
async def usage(customer: Customer) -> Usage:
    """Return the numbers for the customer's usage page."""
    [info] = await app.customer(customer, queue="models").ainfo()
    plan = "paid" if info.is_configured else "free"
    return Usage(plan=plan, spent=info.spent, credit=info.credit, remaining=info.remaining, resets_at=info.resets_at)


@api.post("/webhooks/subscription", status_code=204)
async def upgrade(event: Subscription) -> None:
    """Give the customer the paid plan, which starts its waiting research. A repeated event sets the same plan."""
    budget = Budget(PAID_TOKENS, "month", since=event.billing_anchor)
    await app.customer(event.customer, queue="models").aconfigure(budget=budget)


@api.post("/webhooks/payment", status_code=204)
async def top_up(event: Payment) -> None:
    """Add the tokens that the customer has bought. The key makes a repeated event harmless."""
    await app.customer(event.customer, queue="models").aadd_credit(TOP_UP_TOKENS, key=event.id)


@api.post("/purchases/{task_id}/decision", status_code=204)
async def decide(task_id: str, approved: Annotated[bool, Body(embed=True)]) -> None:
    """Approve or reject the purchase. The key makes a second click harmless."""
    await app.handle(task_id).apost("decisions", approved, key="decision")


@api.get("/purchases/{task_id}/events")
async def follow(task_id: str, last_event_id: Annotated[int, Header(ge=0)] = 0) -> StreamingResponse:
    """Send the agent's output as server-sent events. A browser that reconnects continues where it was."""
    handle = app.handle(task_id)
    await handle.astate()  # raises TaskNotFound before the response begins

    async def body() -> AsyncIterator[str]:
        async for event in handle.aevents(after=last_event_id):
            yield f"id: {event.offset}\ndata: {json.dumps(event.value)}\n\n"
        status = await handle.astatus()
        yield f"event: end\ndata: {json.dumps(status.result or status.state)}\n\n"

    return StreamingResponse(body(), media_type="text/event-stream")
