"""Checkpoints keep their types. A ``type: ignore`` marks a use that must be an error."""

from dataclasses import dataclass
from typing import Any, assert_type

from taskmq import App, Checkpoint, Event, Handle, Retry, current

app = App("memory://")


@dataclass
class Payment:
    cents: int


def charge(order: int, *, note: str = "") -> Payment:
    return Payment(order)


async def acharge(order: int) -> Payment:
    return Payment(order)


@app.task
def fulfil(order: int) -> None:
    task = current()
    assert_type(task.checkpoint("charge", charge, order, note="x"), Payment)
    task.checkpoint("wrong", charge, "7")  # type: ignore[arg-type]
    task.checkpoint("missing", charge)  # type: ignore[call-arg]
    assert_type(task.cursor("rows", default=order), int)
    assert_type(task.cursor("last", type=Payment), Payment | None)
    assert_type(task.receive("approval", timeout="3d", type=bool), bool)
    assert_type(task.receive("anything"), Any)
    task.sleep("pause", until="tomorrow")  # type: ignore[arg-type]
    task.complete(connection=object(), result=order)


@app.task
async def afulfil(order: int) -> None:
    task = current()
    assert_type(await task.acheckpoint("charge", acharge, order), Payment)
    assert_type(await task.acheckpoint("blocking", charge, order), Payment)
    assert_type(await task.acursor("rows", order), int)
    assert_type(await task.areceive("approval", type=Payment), Payment)
    await app.handle(task.task_id).asend("approval", Payment(1))
    assert_type(await app.handle(task.task_id).acheckpoints(), list[Checkpoint])


@app.task
def pay(order: int) -> Payment:
    return Payment(order)


@app.task
def parent(order: int) -> None:
    task = current()
    assert_type(task.using(retry=Retry()).checkpoint("charge", charge, order), Payment)
    child = task.spawn("pay", pay.message(order))
    assert_type(child, Handle[Payment])
    assert_type(task.result(child), Payment)
    assert_type(task.results([child], timeout="1h"), list[Payment])
    assert_type(task.receive("decision", topic="decisions", type=bool), bool)
    assert_type(next(child.events()), Event)
    task.spawn("wrong", pay)  # type: ignore[arg-type]


@app.task
async def aparent(order: int) -> None:
    task = current()
    assert_type(await task.using(retry=Retry()).acheckpoint("charge", acharge, order), Payment)
    child = await task.aspawn("pay", pay.message(order))
    assert_type(await task.aresults([child]), list[Payment])
    await child.apost("decisions", True, key=order)
    async for event in child.aevents(after=3):
        assert_type(event, Event)
