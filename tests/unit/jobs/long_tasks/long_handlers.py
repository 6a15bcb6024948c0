"""Long tasks for ``test_long_tasks.py``. Child processes import this module too."""

import asyncio
import os
import time
from pathlib import Path

from taskmq import App, Retry, current

app = App(os.environ["LONG_URL"])
QUOTES = [("slow", 0.2), ("fast", 0)]


def note(word: str) -> str:
    with Path(os.environ["LONG_NOTES"]).open("a") as notes:
        notes.write(f"{word}\n")
    return word


@app.task(retry=Retry(max_attempts=1))
def order() -> list[str]:
    task = current()
    charged = task.checkpoint("charge", note, "charge")
    task.sleep("pause", 0.05)
    return [charged, task.receive("approval")]


@app.task(retry=Retry(max_attempts=1))
async def async_order() -> list[str]:
    task = current()
    charged = await task.acheckpoint("charge", note, "async charge")
    await task.asleep("pause", 0.05)
    return [charged, await task.areceive("approval")]


@app.task(retry=Retry(max_attempts=3, base=0.01))
async def saga() -> list[str]:
    """Race two steps, refund a failed one, and fail once. Each later run must take the same path."""
    task = current()

    async def quote(name: str, seconds: float) -> str:
        await asyncio.sleep(seconds)
        return note(name)

    def ship() -> None:
        raise OSError(note("ship"))

    branches = [asyncio.create_task(task.acheckpoint(name, quote, name, delay)) for name, delay in QUOTES]
    names = [await branch for branch in asyncio.as_completed(branches)]
    await task.acheckpoint(f"pay {names[0]}", note, f"pay {names[0]}")
    try:
        await task.using(retry=Retry(max_attempts=1)).acheckpoint("ship", ship)
    except OSError:
        await task.acheckpoint("refund", note, "refund")
        if task.epoch == 1:
            raise
    await task.asleep("pause", 0.05)
    return names


@app.task(retry=Retry(max_attempts=1))
def export() -> int:
    """Write rows until the first worker stops, and three more on the second."""
    task = current()
    row = task.cursor("rows", 0)
    end = row + 3 if row else None
    while row != end:
        row += 1
        note(str(row))
        task.advance("rows", row)
        time.sleep(0.005)
    return row


@app.task(retry=Retry(max_attempts=1))
async def async_export() -> int:
    task = current()
    row = await task.acursor("rows", 0)
    end = row + 3 if row else None
    while row != end:
        row += 1
        note(str(row))
        await task.aadvance("rows", row)
        await asyncio.sleep(0.005)
    return row


@app.task
def quote(cents: int) -> int:
    return cents


@app.task(retry=Retry(max_attempts=1))
def purchase() -> list[object]:
    task = current()
    quotes = task.results([task.spawn(f"quote-{cents}", quote.message(cents)) for cents in (1, 2)])
    task.emit(quotes)
    return [quotes, task.receive("decision", topic="decisions")]


@app.task(retry=Retry(max_attempts=1))
async def async_purchase() -> list[object]:
    task = current()
    quotes = await task.aresults([await task.aspawn(f"quote-{cents}", quote.message(cents)) for cents in (1, 2)])
    task.emit(quotes)
    decision, _ = await asyncio.gather(task.areceive("decision", topic="decisions"), task.asleep("pause", 0.01))
    return [quotes, decision]


@app.task(retry=Retry(max_attempts=1))
def stoppable() -> None:
    def reserve() -> None:
        note("reserve")
        while not current().cancelled:
            time.sleep(0.01)

    current().checkpoint("reserve", reserve)
    current().checkpoint("charge", note, "charge")
