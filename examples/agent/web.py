"""The agent's page and routes. A real service would also check that a purchase belongs to the user."""

import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Annotated

from fastapi import Body, FastAPI, Header, Request
from fastapi import Path as PathParameter
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse

from examples.agent import provider
from examples.agent.tasks import PAID_BUDGET, app, purchase
from taskmq import InvalidArgument, MessageConflict, TaskFinished, TaskNotFound

Customer = Annotated[str, PathParameter(pattern=r"^\w{1,50}$")]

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


@api.post("/customers/{customer}/upgrade", status_code=204)
async def upgrade(customer: Customer) -> None:
    """Give the customer the paid plan, which starts its waiting research immediately."""
    await app.customer(customer, queue="models").aconfigure(budget=PAID_BUDGET)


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
