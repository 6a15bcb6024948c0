"""An API that answers at once and does the work afterwards.

    uvicorn examples.with_fastapi:api                     # in production: servers…
    taskmq worker examples.with_fastapi:tasks             # …and workers, which let running tasks end on SIGTERM
    EMBEDDED=1 uvicorn examples.with_fastapi:api          # while developing: both in one process

``TASKMQ_URL`` tells both where the tasks are, and how many connections a process may have: ``postgresql://…?pool=8``.
"""

import asyncio
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from typing import Annotated

from fastapi import Depends, FastAPI, HTTPException

from taskmq import App, InvalidArgument, Retry, TaskInfo, TaskNotFound, TaskStatus, current

tasks = App()  # at the top level, where workers find it; its store is opened when it is first used


@tasks.task(key=lambda order: f"invoice-{order}", retry=Retry(max_attempts=5), timeout="1m")
async def render_invoice(order: int) -> str:
    """Asked for twice, it is rendered once: the same key is the same task."""
    for page in range(3):
        current().progress(page, 3)
        await asyncio.sleep(0.01)
    return f"/invoices/{order}.pdf"


@asynccontextmanager
async def lifespan(_: FastAPI) -> AsyncIterator[None]:
    with tasks.worker() if os.environ.get("EMBEDDED") else nullcontext():
        yield


api = FastAPI(lifespan=lifespan)


@api.post("/orders/{order}/invoice", status_code=202)
async def order_invoice(order: int) -> dict[str, str]:
    task = await render_invoice.aenqueue(order)
    return {"status": f"/tasks/{task.id}"}


async def find_task(task_id: str) -> TaskInfo:
    try:
        return await tasks.aget(task_id)
    except (TaskNotFound, InvalidArgument) as error:
        raise HTTPException(404, "no such task") from error


@api.get("/tasks/{task_id}")
async def show_task(task: Annotated[TaskInfo, Depends(find_task)]) -> TaskStatus:
    return task.status()  # without the arguments and tracebacks
