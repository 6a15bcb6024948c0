"""Cancelling a call that uses an async connection."""

import asyncio

import pytest

from taskmq._utils import loop_bridge
from taskmq._utils.connections import delay_cancellation, ignore_cancellation


def test_cancellation_does_not_interrupt_a_statement_that_finishes_in_time(monkeypatch):
    monkeypatch.setattr(loop_bridge, "CANCELLATION_GRACE", 60)
    finished_statements = []

    async def main():
        async def execute(_):
            call.cancel()
            await asyncio.sleep(0.01)
            finished_statements.append("SAVEPOINT")

        call = asyncio.create_task(loop_bridge.LoopBridge(object()).call(lambda bridge: bridge.run(execute)))
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(main())
    assert finished_statements == ["SAVEPOINT"]


def test_cancellation_is_raised_before_later_ones_are_ignored():
    statements = []

    async def main():
        async def cancel(_):
            call.cancel()
            for _ in range(10):  # the bridge needs a few iterations of the loop to notice
                await asyncio.sleep(0)

        def enqueue(bridge):
            with delay_cancellation(bridge):
                bridge.run(cancel)
                statements.append("SAVEPOINT")
            ignore_cancellation(bridge)
            statements.append("INSERT")

        call = asyncio.create_task(loop_bridge.LoopBridge(object()).call(enqueue))
        with pytest.raises(asyncio.CancelledError):
            await call

    asyncio.run(main())
    assert statements == ["SAVEPOINT"]
