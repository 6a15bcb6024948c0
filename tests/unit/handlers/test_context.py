from __future__ import annotations

import asyncio
import logging
import os
from contextvars import ContextVar, copy_context
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Context, Retry, TaskMQError, current
from taskmq._app.context.context import enter
from taskmq._model.envelope import Envelope
from taskmq._model.message import Delivery


def delivery(**changes: Any) -> Delivery:
    fields: dict[str, Any] = {
        "id": "0" * 32,
        "queue": "mail",
        "handler": "shop.send",
        "body": b"{}",
        "priority": 3,
        "attempt": 2,
        "max_attempts": 5,
        "epoch": 7,
        "lease_until": 1_800_000_000_000_000,
        "lease": 30_000_000,
    }
    return Delivery(**{**fields, **changes})


def test_current_raises_outside_handler() -> None:
    with pytest.raises(TaskMQError, match="only inside a handler"):
        current()


def test_current_returns_entered_context() -> None:
    inside, task = copy_context(), Context(delivery(), Envelope())
    inside.run(enter, task)
    assert inside.run(current) is task
    with pytest.raises(TaskMQError):
        current()


def test_context_exposes_task_properties() -> None:
    context = Context(
        delivery(partition="!acct-42", deadline_at=1_800_000_060_000_000),
        Envelope(headers={"trace": "1"}, tags=["night"]),
    )
    assert (context.task_id, context.attempt, context.epoch, context.priority) == ("0" * 32, 2, 7, 3)
    assert (context.queue, context.handler, context.partition) == ("mail", "shop.send", "!acct-42")
    assert (context.headers, context.tags) == ({"trace": "1"}, ["night"])
    assert context.deadline == datetime(2027, 1, 15, 8, 1, tzinfo=UTC)
    assert context.lease_until == datetime(2027, 1, 15, 8, 0, tzinfo=UTC)
    assert context.cancelled is False


def test_deadline_is_none_when_unset() -> None:
    assert Context(delivery(), Envelope()).deadline is None


def test_context_reflects_renewed_lease() -> None:
    claimed = delivery()
    context = Context(claimed, Envelope())
    claimed.lease_until += 10_000_000
    assert context.lease_until == datetime(2027, 1, 15, 8, 0, 10, tzinfo=UTC)


def test_log_records_carry_the_task(caplog: pytest.LogCaptureFixture) -> None:
    context = Context(delivery(), Envelope())
    with caplog.at_level(logging.INFO, logger="taskmq.task"):
        context.log.info("half of %s", "it")
    record = caplog.records[0]
    assert record.getMessage() == "half of it"
    assert {name: record.__dict__[name] for name in ("task_id", "handler", "queue", "attempt")} == {
        "task_id": "0" * 32,
        "handler": "shop.send",
        "queue": "mail",
        "attempt": 2,
    }
    assert context.log is context.log


class Label(str):
    """A str subclass, like those of template engines."""


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_progress_note_must_be_valid_unicode(tmp_path: Path, pool: str) -> None:
    app = App(f"sqlite:///{tmp_path}/q.db", lease=0.3)

    @app.task(retry=Retry(max_attempts=1))
    def report_progress(kind: str) -> str:
        if kind == "label":
            current().progress(1, 2, Label("half"))
            return "told"
        current().progress(1, 2, "caf\udce9.txt")
        return "never"

    handles = [report_progress.enqueue(kind) for kind in ("label", "surrogate")]
    with app.worker(pool=pool) as worker:
        assert worker.drain(20)
    assert handles[0].result() == "told"
    assert "cannot be encoded as UTF-8" in str(handles[1].info().error)


@pytest.mark.parametrize("pool", ["threads", "solo"])
def test_context_variables_are_isolated_per_task(pool: str) -> None:
    tenant: ContextVar[str | None] = ContextVar("tenant", default=None)
    seen: list[str | None] = []
    app = App("memory://")

    @app.task
    def work(name: str) -> None:
        seen.append(tenant.get())
        tenant.set(name)

    with app.worker(pool=pool, concurrency=1) as worker:
        for name in ("a", "b", "c"):
            work.enqueue(name)
        assert worker.drain(20)
    assert seen == [None, None, None]


def test_forked_child_does_not_report_outcome(tmp_path: Path) -> None:
    app = App(f"sqlite:///{tmp_path}/q.db")

    @app.task
    def forks() -> str:
        child = os.fork()
        if child == 0:
            return "child"
        assert os.waitpid(child, 0)[1] == 0
        return "parent"

    handle = forks.enqueue()
    with app.worker(concurrency=1) as worker:
        assert worker.drain(20)
    assert handle.result() == "parent"


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
@pytest.mark.parametrize("waits", [False, True])
def test_child_forked_by_coroutine_exits_on_return_or_await(tmp_path: Path, pool: str, waits: bool) -> None:
    app = App(f"sqlite:///{tmp_path}/q.db")

    @app.task
    async def forks() -> str:
        child = os.fork()
        if child == 0:
            if waits:
                await asyncio.sleep(0)
            return "child"
        return f"parent of {os.waitpid(child, 0)[1]}"  # noqa: ASYNC222 # the child exits immediately

    handle = forks.enqueue()
    with app.worker(pool=pool, concurrency=1) as worker:
        assert worker.drain(20)
    assert handle.result() == "parent of 0"
    app.close()


@pytest.mark.parametrize("error", [SystemExit(3), GeneratorExit(), ValueError("x")], ids=repr)
def test_hook_exception_does_not_change_outcome(error: BaseException) -> None:
    app = App("memory://")

    @app.on("after_run")
    def hook(*_: Any) -> None:
        raise error

    @app.task
    def work() -> str:
        return "done"

    handle = work.enqueue()
    with app.worker(concurrency=1) as worker:
        assert worker.drain(20)
    assert handle.result() == "done"
