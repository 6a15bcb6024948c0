"""How a remote worker handles each message, tested without a server."""

from __future__ import annotations

import time
from typing import Any

import pytest

from taskmq.client.in_flight import InFlightTasks

TOKEN = {"task_id": "0" * 32, "epoch": 1}
TASK = {**TOKEN, "queue_id": "1" * 32, "queue": "q", "handler": "h", "attempt": 1, "max_attempts": 3}


@pytest.fixture
def said() -> list[dict[str, Any]]:
    return []


@pytest.fixture
def held_tasks(said: list[dict[str, Any]]) -> InFlightTasks:
    def send(message: dict[str, Any]) -> int:
        said.append(message)
        return len(said)

    made = InFlightTasks(send)
    made.handle_message({"type": "dispatch", "ref": 1, "tasks": [TASK]}, 0.0)
    return made


def test_task_runs_only_after_start_is_confirmed(held_tasks: InFlightTasks, said: list[dict[str, Any]]) -> None:
    assert said == [{"type": "start", **TOKEN}]
    assert held_tasks.queue.empty()
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    assert not held_tasks.queue.get_nowait().execution.cancelled  # type: ignore[union-attr]


def test_lease_counts_from_request_time(held_tasks: InFlightTasks) -> None:
    """However late the answer came: the server counts from before it."""
    asked = time.monotonic() - 31
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, asked)
    held = held_tasks.queue.get_nowait()
    assert held is not None
    assert (held.execution.lease_lost, held.execution.cancelled) == (True, True)
    held_tasks.handle_message({"type": "renewed", "lease_ms": 30_000, "lost": [], "cancel": []}, asked + 30)
    assert (held.execution.lease_lost, held.execution.cancelled) == (False, False)


def test_task_with_expired_lease_does_not_start(held_tasks: InFlightTasks, said: list[dict[str, Any]]) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic() - 31)
    held = held_tasks.queue.get_nowait()
    assert held is not None
    assert not held_tasks.may_begin(held)
    said.clear()
    held_tasks.record_result(held, {})
    assert (said, len(held_tasks)) == ([], 0)


def test_duplicate_started_updates_lease_and_runs_once(held_tasks: InFlightTasks) -> None:
    for _ in range(2):
        held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    assert held_tasks.queue.get_nowait() is not None
    assert held_tasks.queue.empty()


def test_lost_lease_notifies_handler_and_drops_result(held_tasks: InFlightTasks, said: list[dict[str, Any]]) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    held = held_tasks.queue.get_nowait()
    assert held is not None
    held_tasks.handle_message({"type": "error", "ref": 3, "code": "LEASE_LOST", "message": "", **TOKEN}, 0.0)
    assert held.execution.lease_lost
    said.clear()
    held_tasks.record_result(held, {"type": "finish", **TOKEN, "outcome": "success"})
    assert (said, len(held_tasks)) == ([], 0)


def test_renewal_racing_finish_loses_nothing(
    held_tasks: InFlightTasks, said: list[dict[str, Any]], caplog: pytest.LogCaptureFixture
) -> None:
    held_tasks.handle_message({"type": "error", "ref": 1, "code": "LEASE_LOST", "message": "", **TOKEN}, 0.0)
    first, second = (
        {**TASK, "task_id": letter * 32, "run": {"id": "r", "pos": pos, "len": 2}} for pos, letter in enumerate("ab")
    )
    held_tasks.handle_message({"type": "dispatch", "ref": 2, "tasks": [first, second]}, 0.0)
    token = {"task_id": "a" * 32, "epoch": 1}
    held_tasks.handle_message(
        {"type": "started", "ref": len(said), **token, "attempt": 1, "lease_ms": 30_000}, time.monotonic()
    )
    held = held_tasks.queue.get_nowait()
    assert held is not None
    held_tasks.record_result(held, {"type": "finish", **token, "outcome": "success"})
    held_tasks.handle_message({"type": "renewed", "lease_ms": 30_000, "lost": [token], "cancel": []}, time.monotonic())
    held_tasks.handle_message({"type": "finished", "ref": len(said), "state": "SUCCEEDED", **token}, 0.0)
    assert said[-1] == {"type": "start", "task_id": "b" * 32, "epoch": 1}
    assert caplog.records == []


def test_unconfirmed_result_is_resent_on_resume(held_tasks: InFlightTasks, said: list[dict[str, Any]]) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    held = held_tasks.queue.get_nowait()
    assert held is not None
    end = {"type": "finish", **TOKEN, "outcome": "success"}
    held_tasks.record_result(held, end)
    resumed = [{**TOKEN, "phase": "started", "attempt": 1, "lease_ms": 30_000}]
    held_tasks.resume({"lost": [], "resumed": resumed}, time.monotonic())
    assert said[1:] == [end, end]
    held_tasks.handle_message({"type": "finished", "ref": 4, "state": "SUCCEEDED", **TOKEN}, 0.0)
    assert len(held_tasks) == 0
