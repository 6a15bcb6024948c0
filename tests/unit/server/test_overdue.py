"""Attempts whose timeout or deadline passes while their worker is silent."""

import threading
import uuid
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import pytest

from taskmq.client import Client, Execution, Worker
from tests.support.waiting import until
from tests.unit.server.kit import Running, Socket, running, token

RETRY = {"backoff": "fixed", "base_ms": 60_000, "jitter": False}


def start_task(server: Running, worker: Socket, field: str, milliseconds: int, **fields: Any) -> dict[str, Any]:
    """Submit and start a task with this time limit. Use a longer limit if a task expires before it starts."""
    for limit in (milliseconds, 3000, 10_000):
        server.submit(f"k{limit}", **{field: limit}, **fields)
        for task in worker.claim():
            if worker.ask("start", **token(task))["type"] == "started":
                return task
    pytest.fail("every task expired before it started")


def test_timeout_retries_attempt_and_notifies_worker(tenant: Running, worker: Socket) -> None:
    tenant.submit("k", timeout_ms=100, retry=RETRY)
    task = worker.take()
    assert worker.hear() == {"type": "cancel", **token(task), "reason": "timeout"}
    seen = tenant.task(task["task_id"])
    assert (seen["state"], seen["attempt"]) == ("RETRYING", 1)
    (attempt,) = seen["attempts_history"]
    assert (attempt["outcome"], attempt["error"]["type"]) == ("retry", "Timeout")
    assert worker.ask("finish", **token(task), outcome="success")["code"] == "ALREADY_SETTLED"


def test_deadline_expires_task_and_notifies_worker(tenant: Running, worker: Socket) -> None:
    task = start_task(tenant, worker, "deadline_ms", 300, timeout_ms=60_000)
    assert worker.hear(20) == {"type": "cancel", **token(task), "reason": "deadline"}
    seen = tenant.task(task["task_id"])
    assert seen["state"] == "EXPIRED"
    assert "error" not in seen["attempts_history"][0]
    assert worker.ask("finish", **token(task), outcome="success")["code"] == "LEASE_LOST"


@pytest.mark.parametrize(("reason", "state"), [("timeout", "RETRYING"), ("deadline", "EXPIRED")])
def test_resumed_session_keeps_timeouts_on_other_node(tmp_path: Path, reason: str, state: str) -> None:
    with (
        running(tmp_path) as first_node,
        running(tmp_path, node="n2") as two,
        Socket(first_node) as first,
        Socket(two.seen_by(first_node.token, first_node.environment)) as second,
    ):
        session = first.hello()["session_id"]
        task = token(start_task(first_node, first, f"{reason}_ms", 800, retry=RETRY))
        first.link.close_socket()
        second.hello(resume={"session_id": session, "deliveries": [task]})  # in time, or too late
        assert second.hear(20) == {"type": "cancel", **task, "reason": reason}
        assert first_node.task(task["task_id"])["state"] == state


def test_a_slot_whose_task_was_lost_is_not_free_before_its_handler_ends(tenant: Running) -> None:
    """A worker with one slot starts no second task while the handler of a timed-out one still runs."""
    submitted: SimpleQueue[str] = SimpleQueue()
    started = threading.Event()
    with Client(tenant.url, tenant.credentials()) as api:
        worker = Worker(api, ["initial"], handlers={"quick": lambda _: 1})

        @worker.handler("slow")
        def slow(execution: Execution) -> None:
            started.set()
            assert execution._cancelled.wait(10)
            second = api.submit_task("b", queue="initial", handler="quick")
            assert api.get_task(second.task_id, wait=0.5).attempt == 0
            submitted.put(second.task_id)

        def run_slow_task() -> bool:
            """Return False if the timeout has expired before the handler could start."""
            task = api.submit_task(uuid.uuid4().hex, queue="initial", handler="slow", timeout=0.1, max_attempts=1)
            api.get_task(task.task_id, wait=10)
            return started.is_set()

        with worker:
            until(run_slow_task)
            assert api.get_task(submitted.get(timeout=10), wait=10).state == "SUCCEEDED"
