"""The variables of a failed attempt are freed without the cycle collector."""

import asyncio
import gc
import weakref

import pytest

from taskmq import App, Retry


class Document:
    pass


@pytest.mark.parametrize("pool", ["threads", "asyncio", "solo"])
@pytest.mark.parametrize("timeout", [None, 60])
def test_failed_coroutine_keeps_no_variables(pool, timeout, caplog, request):
    caplog.set_level("CRITICAL", "taskmq.worker")  # pytest would keep the exceptions of the records
    documents, counts = weakref.WeakSet(), []
    gc.disable()
    request.addfinalizer(gc.enable)
    with App("memory://") as app:

        @app.task(retry=Retry(max_attempts=1), timeout=timeout)
        async def convert() -> None:
            documents.add(document := Document())
            counts.append(len(documents))
            await asyncio.sleep(0)
            raise OSError(type(document).__name__)

        app.enqueue_many(convert.message() for _ in range(20))
        with app.worker(pool=pool, concurrency=1) as worker:
            worker.drain(30)
    assert len(counts) == 20
    assert max(counts) <= 3
