"""How taskmq is written, for the type checker: this file is checked, never run.

Each ``type: ignore`` is an assertion: mypy reports the ones that are not needed.
"""

from typing import assert_type

from taskmq import (
    App,
    Dead,
    Defer,
    Handle,
    Limit,
    Message,
    Partition,
    QueueConfig,
    Retry,
    RetryLater,
    Task,
    TaskInfo,
    TaskState,
    Worker,
    current,
)
from taskmq.task import AsyncTask, BoundTask

app = App("memory://", lease="30s", queues={"mail": QueueConfig(weight=3)})


@app.task
def send(to: str, n: int = 1) -> str:
    return to * n


@app.task(queue="mail", priority=3, retry=Retry(max_attempts=5, on=(OSError,)), timeout="30s", pool="threads")
def fetch(url: str) -> list[int]:
    return [len(url)]


@app.task
async def load(url: str) -> int:
    return len(url)


@app.task(queue="mail")
async def store(data: bytes) -> None:
    if not data:
        raise Dead("nothing to store")
    if current().cancelled:
        raise Defer("5s")
    raise RetryLater(5, partition=True)


@app.task(limit=lambda account, **_: Limit(account, 1), partition=lambda account: f"!{account}", key="one")
def bill(account: str, copies: int = 1) -> int:
    return copies


app.task(limit=lambda account: "one")  # type: ignore[arg-type]
app.task(key=7.5)  # type: ignore[call-overload]

# A handler is a Task of its parameters and result, with options and without.
annotated: Task[[str], list[int]] = fetch
also: AsyncTask[[str], int] = load

# A plain call is the function's own.
assert_type(send("a"), str)
send(3)  # type: ignore[arg-type]

# enqueue takes the handler's arguments, and its handle gives the handler's result.
handle = send.enqueue("a", n=2)
assert_type(handle, Handle[str])
assert_type(handle.result(timeout=5), str)
send.enqueue(3)  # type: ignore[arg-type]
send.enqueue("a", m=2)  # type: ignore[call-arg]
send.enqueue()  # type: ignore[call-arg]
assert_type(fetch.enqueue("x").result(), list[int])

# Options do not change that, and are checked themselves.
bound = send.using(priority=9, delay=10, ordered_by="acct-42", key="order-1", tags=["a"])
by_place: BoundTask[[str, int], str] = bound
assert_type(bound.enqueue("a").result(), str)
bound.enqueue(3)  # type: ignore[arg-type]
send.using(partition=Partition("tenant-7", weight=3), limit=Limit("user:7", 2)).enqueue("a")
send.using(priority="high")  # type: ignore[arg-type]
send.using(priorty=3)  # type: ignore[call-arg]
app.task(priorty=3)  # type: ignore[call-overload]

# Messages for a batch are checked as well.
assert_type(send.message("a"), Message[str])
send.message(3)  # type: ignore[arg-type]
app.enqueue_many([send.message("a"), send.using(priority=2).message("b")])

# The handle of a task whose id was kept.
kept: Handle[str] = app.handle(handle.id)
app.handle(7)  # type: ignore[arg-type]

# By name anything goes.
app.ref("mail.send", queue="mail").enqueue("a", 1, x=None)

# Embedded, the worker is a context manager.
with app.worker(queues=["mail"], concurrency=8) as worker:
    assert_type(worker, Worker)


async def main() -> None:
    # Coroutine handlers: a call is awaited, and the handle's result is what the await gives.
    assert_type(await load("x"), int)
    assert_type(load.enqueue("x"), Handle[int])
    assert_type(await load.enqueue("x").aresult(), int)
    assert_type(await store.aenqueue(b"x"), Handle[None])
    # Every call that waits for the store has an async variant with the same types.
    assert_type(await handle.ainfo(), TaskInfo)
    assert_type(await handle.acancel(), TaskState)
    assert_type([task async for task in app.tasks(queue="mail")], list[TaskInfo])
    assert_type(await app.aget(handle.id), TaskInfo)
    assert_type((await app.aenqueue_many([send.message("a")]))[0].id, str)
    assert_type(await (await app.astart(send.step("a"), key="k")).aresult(), str)
    await app.aget(7)  # type: ignore[arg-type]
    assert_type(await app.queue("mail").apurge(), int)
    await app.schedule("nightly").apause()
    await (await app.aschedule("tidy", send.message("a"), cron="0 3 * * *")).adelete()
    load.enqueue(3)  # type: ignore[arg-type]
    await send.aenqueue(3)  # type: ignore[arg-type]


@app.task(partition=None)
def shared_by_all_customers() -> int:
    return 1


assert_type(shared_by_all_customers.enqueue(), Handle[int])
