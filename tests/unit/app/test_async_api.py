"""The async variants of all calls that wait for the store."""

import asyncio
import inspect
import threading
from datetime import date
from typing import Any
from uuid import UUID

import pytest

from taskmq import App, Handle, InvalidArgument, Message, TaskNotFound, TaskState
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.control import DeadLetters, PartitionControl, QueueControl, TaskQuery
from taskmq.outcome import Ack
from taskmq.schedules import Schedule
from taskmq.task import BoundTask

ASKS_NOTHING = {
    App: {
        "handle",
        "handler",
        "limit",
        "resource",
        "on",
        "task",
        "ref",
        "batch",
        "cron",
        "declare",
        "every",
        "queue",
        "customer",
        "partition",
        "tasks",
        "dead_letters",
        "worker",
        "carry",
    },
    BoundTask: {"using", "message", "step", "keyless"},
}
RUNS_A_WORKER = {"run_worker"}


@pytest.mark.parametrize(
    "kind", [App, BoundTask, Handle, TaskQuery, QueueControl, PartitionControl, DeadLetters, Schedule]
)
def test_every_blocking_call_has_async_variant(kind: Any) -> None:
    calls = {name for name, _ in inspect.getmembers(kind, inspect.isfunction) if not name.startswith("_")}
    async_names = {name for name in calls if name[1:] in calls and name.startswith("a")}
    assert async_names == {f"a{name}" for name in calls - async_names - ASKS_NOTHING.get(kind, set()) - RUNS_A_WORKER}


def test_async_variants_match_and_run_in_thread(app: App) -> None:
    seen: set[threading.Thread] = set()
    app.on("before_enqueue")(lambda message: seen.add(threading.current_thread()))

    async def use() -> None:
        handle = await app.ref("x").aenqueue(1)
        assert (await handle.ainfo()).args == [1]
        assert [task.id async for task in app.tasks(state="queued")] == [handle.id]
        assert (await app.queue("default").astats()).by_priority == {0: 1}
        await app.aschedule("nightly", app.ref("x").message(), cron="0 3 * * *")
        assert len(await app.schedule("nightly").anext(count=2)) == 2
        assert await handle.acancel() is TaskState.CANCELLED
        assert [step async for step in handle.asteps()] == []
        with pytest.raises(TaskNotFound):
            await app.aget("0" * 32)

    asyncio.run(use())
    assert threading.main_thread() not in seen


def test_a_handle_can_be_made_of_an_id(app: App) -> None:

    @app.task(queue="days")
    def day() -> date:
        return date(2026, 3, 1)

    handle = app.handle(UUID(day.enqueue().id))  # as a database gives it back
    assert handle.queue == "days"
    (delivery,) = app.store.claim(Claim(queues=["days"], limit=1, worker="w")).deliveries
    app.store.settle(Settle(items=[Settlement(delivery, Ack(b'"2026-03-01"'))]))
    assert handle.result() == date(2026, 3, 1)


def test_handle_validates_id_without_opening_store() -> None:
    app = App("sqlite:////nowhere/at/all/q.db")
    assert repr(app.handle("0" * 32)) == f"<Handle of task {'0' * 32}>"
    for wrong in ("17", "0" * 31 + "G", 17, None):
        with pytest.raises(InvalidArgument, match="is not a task id"):
            app.handle(wrong)  # type: ignore[arg-type]


def test_states_may_be_written_in_any_case(app: App) -> None:
    message: Message = app.ref("x").message()
    app.enqueue_many([message])
    assert [task.id for task in app.tasks(state=["queued", "Failed"])] == [message.id]
    with pytest.raises(InvalidArgument, match="not one of SCHEDULED"):
        app.tasks(state="queue")
