"""The tasks. Run them with ``taskmq worker examples.documents.tasks:app --pool asyncio``."""

from collections.abc import AsyncIterator
from typing import Annotated

import httpx2
from sqlalchemy import func, select, update
from sqlalchemy.ext.asyncio import AsyncSession, async_sessionmaker, create_async_engine

from examples.documents import settings
from examples.documents.models import Customer, Document, Summary
from taskmq import App, Budget, Defer, Encrypted, Limit, Rate, Retry, current

app = App(settings.STORE_URL, max_payload=900_000)
Secret = Annotated[str, Encrypted]
SUMMARY_TOKENS = 60


@app.resource
async def database() -> AsyncIterator[async_sessionmaker[AsyncSession]]:
    engine = create_async_engine(settings.DATABASE_URL)
    yield async_sessionmaker(engine)
    await engine.dispose()


@app.resource
async def provider() -> AsyncIterator[httpx2.AsyncClient]:
    async with httpx2.AsyncClient(base_url=settings.PROVIDER_URL, timeout=30) as client:
        yield client


def provider_limit(text: str, max_tokens: int, **_: object) -> Limit:
    """Return the provider's limits, with the highest possible cost of one request."""
    rate, budget = Rate.window(settings.REQUESTS, settings.PERIOD), Budget(settings.TOKENS, settings.PERIOD)
    return Limit("provider", 20, rate=rate, budget=budget, cost=len(text) // 4 + max_tokens)


def paragraphs(text: str) -> list[str]:
    return [paragraph for paragraph in text.split("\n\n") if paragraph.strip()]


@app.task(partition=lambda customer, **_: f"customer-{customer}")
async def process(customer: int, document: int, text: Secret) -> list[None]:
    """Return one step for each paragraph. The steps inherit the partition, so customers take turns."""
    return [summarize.step(document, number, part, SUMMARY_TOKENS) for number, part in enumerate(paragraphs(text))]


@app.task(limit=provider_limit, retry=Retry(max_attempts=5), timeout="1m")
async def summarize(document: int, paragraph: int, text: Secret, max_tokens: int) -> None:
    response = await provider.get().post("/complete", json={"text": text, "max_tokens": max_tokens})
    if response.status_code == 429:
        current().add_cost(0)
        raise Defer(float(response.headers["retry-after"]), limit=True)  # pauses every worker
    completion = response.raise_for_status().json()
    current().add_cost(completion["tokens"])
    async with database.get().begin() as session:  # a repeated attempt replaces the row
        await session.merge(Summary(document_id=document, paragraph=paragraph, **completion))


@app.task(partition=lambda customer: f"customer-{customer}")
async def bill(customer: int) -> None:
    """Update the total of a customer's tokens. Each customer has a nightly schedule for this task."""
    tokens = select(func.coalesce(func.sum(Summary.tokens), 0)).join(Document).where(Document.customer_id == customer)
    async with database.get().begin() as session:
        await session.execute(
            update(Customer).where(Customer.id == customer).values(billed_tokens=tokens.scalar_subquery())
        )
