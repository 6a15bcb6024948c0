"""The routes. A real service would take the customer from the signed-in user, and not from the path."""

import asyncio
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated, Any

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import FileResponse, JSONResponse, StreamingResponse
from sqlalchemy import select
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from examples.documents import settings
from examples.documents.models import Customer, Document, Summary
from examples.documents.tasks import SUMMARY_TOKENS, app, bill, paragraphs, process, provider_limit
from taskmq import InvalidArgument, TaskNotFound

engine = create_async_engine(settings.DATABASE_URL)
sessions = async_sessionmaker(engine, expire_on_commit=False)


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    yield
    await engine.dispose()


api = FastAPI(lifespan=lifespan)


@api.exception_handler(InvalidArgument)
@api.exception_handler(TaskNotFound)
async def reject(_: Request, error: Exception) -> JSONResponse:
    return JSONResponse({"detail": str(error)}, 404 if isinstance(error, TaskNotFound) else 422)


async def join_or_commit(session: AsyncSession) -> AsyncSession | None:
    """Return the session if tasks can join its transaction. On Redis they cannot, so commit before storing them."""
    if settings.STORE_URL.startswith(("sqlite", "postgres", "mysql", "mariadb")):
        return session
    await session.commit()
    return None


@api.get("/")
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@api.post("/customers", status_code=201)
async def add_customer(name: Annotated[str, Body(max_length=100)], zone: Annotated[str, Body()] = "UTC") -> int:
    """Create a customer and their nightly schedule, both or neither."""
    async with sessions() as session:
        session.add(customer := Customer(name=name))
        await session.flush()
        message, connection = bill.message(customer.id), await join_or_commit(session)
        await app.aschedule(f"bill-{customer.id}", message, cron="0 3 * * *", tz=zone, connection=connection)
        await session.commit()
    return customer.id


@api.post("/customers/{customer}/documents", status_code=202)
async def add_document(customer: int, text: Annotated[str, Body(embed=True, max_length=500_000)]) -> int:
    """Create a document and its task, both or neither."""
    cost = provider_limit(max(paragraphs(text), key=len, default=""), SUMMARY_TOKENS).cost or 0
    if cost > settings.TOKENS:
        raise HTTPException(422, f"a paragraph of {cost} tokens is above the whole budget: split it")
    async with sessions() as session:
        if await session.get(Customer, customer) is None:
            raise HTTPException(404, "no such customer")
        session.add(document := Document(customer_id=customer))
        await session.flush()
        connection = await join_or_commit(session)
        document.task_id = (await process.using(connection=connection).aenqueue(customer, document.id, text)).id
        await session.commit()
    return document.id


async def find_document(customer: int, document: int) -> Document:
    async with sessions() as session:
        row = await session.get(Document, document)
    if row is None or row.customer_id != customer:
        raise HTTPException(404, "no such document")
    return row


@api.post("/customers/{customer}/documents/{document}/cancel", status_code=204)
async def cancel(row: Annotated[Document, Depends(find_document)]) -> None:
    await app.handle(row.task_id).acancel()


@api.get("/customers/{customer}/documents/{document}/events")
async def follow(row: Annotated[Document, Depends(find_document)]) -> StreamingResponse:
    """Send each summary as a server-sent event, and then the final state. A reconnected browser gets all again."""
    handle = app.handle(row.task_id)
    await handle.astate()  # raises TaskNotFound before the response begins

    def event(name: str, value: Any) -> str:
        return f"event: {name}\ndata: {json.dumps(value)}\n\n"

    async def body() -> AsyncIterator[str]:
        sent: set[int] = set()
        while True:
            state = await handle.astate()  # first, so that the last read has every summary
            async with sessions() as session:
                summaries = (await session.scalars(select(Summary).where(Summary.document_id == row.id))).all()
            for summary in summaries:
                if summary.paragraph not in sent:
                    sent.add(summary.paragraph)
                    yield event("summary", {"paragraph": summary.paragraph, "text": summary.text})
            if state.terminal:
                yield event("end", state)
                return
            await asyncio.sleep(0.25)

    return StreamingResponse(body(), media_type="text/event-stream")
