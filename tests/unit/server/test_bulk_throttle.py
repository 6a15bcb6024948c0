"""When bulk calls may start alongside light ones, on an event loop with a fake clock."""

import asyncio
import threading
from typing import NamedTuple

import pytest

from taskmq._server.bulk_throttle import BULK, BulkThrottle
from tests.unit.server.kit import Running, Socket, token


class Call(NamedTuple):
    """Times are milliseconds."""

    application: str
    tasks: int
    comes: int
    takes: int
    kind: str = "submits"
    cancelled: int | None = None


class HeldLoop(asyncio.SelectorEventLoop):
    ms = 0

    def time(self) -> float:
        return self.ms * 0.001_000_1  # a little fast, so that rounding never puts a timer into the next millisecond


def begins(*calls: Call) -> list[int | None]:
    """When each call begins."""
    throttle, loop = BulkThrottle(), HeldLoop()
    began: list[int | None] = [None] * len(calls)

    async def make(index: int, call: Call) -> None:
        async with asyncio.timeout(call.cancelled and call.cancelled / 1000):
            await asyncio.sleep(call.comes / 1000)
            async with throttle.turn(call.application, call.kind, call.tasks):
                began[index] = loop.ms
                await asyncio.sleep(call.takes / 1000)

    async def tick() -> None:
        gathered = asyncio.gather(*(make(*pair) for pair in enumerate(calls)), return_exceptions=True)
        while not gathered.done():
            for _ in range(6):
                await asyncio.sleep(0)
            loop.ms += 1
        assert all(isinstance(end, TimeoutError | None) for end in gathered.result())

    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.run(tick())
    return began


def test_bulk_is_not_throttled_without_light_application() -> None:
    small = [Call("idle", 0, 0, 9), Call("a", 1, 1, 9), Call("a", 1, 3, 9)]
    assert begins(*small, Call("a", 100, 2, 9), Call("b", 100, 4, 9)) == [0, 1, 3, 2, 4]


def test_bulk_waits_for_all_steps_of_a_light_task() -> None:
    """It does not slip in between two light calls that follow each other, and no light call waits for it."""
    light = [Call("light", 1, comes, 2) for comes in (0, 4, 10)]
    assert begins(*light, Call("flood", 100, 1, 9)) == [0, 4, 10, 9]


def test_bulk_calls_take_turns() -> None:
    """While a light application is active, bulk calls run one at a time, rotating over applications and kinds."""
    bulk = [Call("a", 100, 1, 5), Call("a", 100, 2, 5), Call("a", 100, 3, 5, "steps"), Call("b", 100, 4, 5)]
    assert begins(Call("light", 1, 0, 7), *bulk) == [0, 10, 25, 15, 20]


def test_hanging_call_delays_bulk_for_bounded_time() -> None:
    """The next call waits in proportion to its size, up to 40 ms, and none for more than a second."""
    bulk = [Call("a", 100, 1, 100), Call("a", 50, 2, 1), Call("a", 5000, 3, 1)]
    assert begins(Call("light", 1, 0, 1010), *bulk) == [0, 41, 61, 101]
    assert begins(Call("light", 1, 0, 1040), *[Call("a", 100, at, 1) for at in range(1, 31)])[-1] == 1030


def test_a_light_application_is_forgotten() -> None:
    """Two seconds after its last task, bulk calls run side by side again."""
    assert begins(Call("light", 1, 0, 1), Call("a", 100, 2001, 9), Call("a", 100, 2002, 9)) == [0, 2001, 2002]


def test_cancelled_call_leaves_wait_queue() -> None:
    assert begins(Call("light", 1, 0, 7), Call("a", 100, 1, 5, cancelled=4), Call("a", 100, 2, 5)) == [0, None, 10]


def test_tasks_with_timeout_are_not_throttled(alone: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are started and finished while bulk gets no turn, even behind a call that is already waiting."""
    waits = threading.Event()
    for number in range(2 * BULK):
        alone.submit(str(number), **({"timeout_ms": 60_000} if number < BULK else {}))
    with Socket(alone) as worker:
        worker.hello(capacity=2 * BULK)
        limited, unlimited = ([token(task) for task in worker.claim(BULK)] for _ in range(2))
        monkeypatch.setattr("taskmq._server.bulk_throttle.MAX_WAIT", 60.0)
        monkeypatch.setattr(BulkThrottle, "_admit", lambda self: self._lines and waits.set())
        assert worker.ask("start", items=limited)["type"] == "started"
        worker.ref += 1
        worker.say(type="start", ref=worker.ref, items=unlimited)
        assert waits.wait(20)
        finished = worker.ask("finish", items=[item | {"outcome": "success"} for item in limited])
    assert [item["state"] for item in finished["items"]] == ["SUCCEEDED"] * BULK
