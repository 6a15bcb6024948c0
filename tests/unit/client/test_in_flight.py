"""How a remote worker handles each message, tested without a server."""

import time
from typing import Any

import pytest

from taskmq.client.in_flight import InFlightTasks

TOKEN = {"task_id": "0" * 32, "epoch": 1}
TASK = {**TOKEN, "queue_id": "1" * 32, "queue": "q", "handler": "h", "attempt": 1, "max_attempts": 3}


@pytest.fixture
def sent_messages() -> list[dict[str, Any]]:
    return []


@pytest.fixture
def held_tasks(sent_messages: list[dict[str, Any]]) -> InFlightTasks:
    def send(message: dict[str, Any]) -> int:
        sent_messages.append(message)
        return len(sent_messages)

    in_flight = InFlightTasks(send)
    in_flight.handle_message({"type": "dispatch", "ref": 1, "tasks": [TASK]}, 0.0)
    return in_flight


def test_task_runs_only_after_start_is_confirmed(
    held_tasks: InFlightTasks, sent_messages: list[dict[str, Any]]
) -> None:
    assert sent_messages == [{"type": "start", **TOKEN}]
    assert held_tasks.queue.empty()
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    assert not held_tasks.queue.get_nowait().execution.cancelled  # type: ignore[union-attr]


def test_lease_counts_from_request_time(held_tasks: InFlightTasks) -> None:
    """However late the answer came: the server counts from before it."""
    requested_at = time.monotonic() - 31
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, requested_at)
    entry = held_tasks.queue.get_nowait()
    assert entry is not None
    assert (entry.execution.lease_lost, entry.execution.cancelled) == (True, True)
    held_tasks.handle_message({"type": "renewed", "lease_ms": 30_000, "lost": [], "cancel": []}, requested_at + 30)
    assert (entry.execution.lease_lost, entry.execution.cancelled) == (False, False)


def test_task_with_expired_lease_does_not_start(held_tasks: InFlightTasks, sent_messages: list[dict[str, Any]]) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic() - 31)
    entry = held_tasks.queue.get_nowait()
    assert entry is not None
    assert not held_tasks.may_begin(entry)
    sent_messages.clear()
    held_tasks.record_result(entry, {})
    assert (sent_messages, len(held_tasks)) == ([], 0)


def test_duplicate_started_updates_lease_and_runs_once(held_tasks: InFlightTasks) -> None:
    for _ in range(2):
        held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    assert held_tasks.queue.get_nowait() is not None
    assert held_tasks.queue.empty()


def test_lost_lease_notifies_handler_and_drops_result(
    held_tasks: InFlightTasks, sent_messages: list[dict[str, Any]]
) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    entry = held_tasks.queue.get_nowait()
    assert entry is not None
    held_tasks.handle_message({"type": "error", "ref": 3, "code": "LEASE_LOST", "message": "", **TOKEN}, 0.0)
    assert entry.execution.lease_lost
    sent_messages.clear()
    held_tasks.record_result(entry, {"type": "finish", **TOKEN, "outcome": "success"})
    assert (sent_messages, len(held_tasks)) == ([], 0)


def test_renewal_racing_finish_loses_nothing(
    held_tasks: InFlightTasks, sent_messages: list[dict[str, Any]], caplog: pytest.LogCaptureFixture
) -> None:
    held_tasks.handle_message({"type": "error", "ref": 1, "code": "LEASE_LOST", "message": "", **TOKEN}, 0.0)
    first, second = (
        {**TASK, "task_id": letter * 32, "run": {"id": "r", "pos": pos, "len": 2}} for pos, letter in enumerate("ab")
    )
    held_tasks.handle_message({"type": "dispatch", "ref": 2, "tasks": [first, second]}, 0.0)
    token = {"task_id": "a" * 32, "epoch": 1}
    held_tasks.handle_message(
        {"type": "started", "ref": len(sent_messages), **token, "attempt": 1, "lease_ms": 30_000}, time.monotonic()
    )
    entry = held_tasks.queue.get_nowait()
    assert entry is not None
    held_tasks.record_result(entry, {"type": "finish", **token, "outcome": "success"})
    held_tasks.handle_message({"type": "renewed", "lease_ms": 30_000, "lost": [token], "cancel": []}, time.monotonic())
    held_tasks.handle_message({"type": "finished", "ref": len(sent_messages), "state": "SUCCEEDED", **token}, 0.0)
    assert sent_messages[-1] == {"type": "start", "task_id": "b" * 32, "epoch": 1}
    assert caplog.records == []


def test_unconfirmed_result_is_resent_on_resume(held_tasks: InFlightTasks, sent_messages: list[dict[str, Any]]) -> None:
    held_tasks.handle_message({"type": "started", **TOKEN, "attempt": 1, "lease_ms": 30_000}, time.monotonic())
    entry = held_tasks.queue.get_nowait()
    assert entry is not None
    end = {"type": "finish", **TOKEN, "outcome": "success"}
    held_tasks.record_result(entry, end)
    resumed = [{**TOKEN, "phase": "started", "attempt": 1, "lease_ms": 30_000}]
    held_tasks.resume({"lost": [], "resumed": resumed}, time.monotonic())
    assert sent_messages[1:] == [end, end]
    held_tasks.handle_message({"type": "finished", "ref": 4, "state": "SUCCEEDED", **TOKEN}, 0.0)
    assert len(held_tasks) == 0
