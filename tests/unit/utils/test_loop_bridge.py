"""Cancelling a call that uses an async connection."""

import asyncio

import pytest

from taskmq._utils import loop_bridge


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
