"""The failures of a server's workers are reported like those of other workers."""

import pytest

from taskmq import App, Debounce, Retry, outcome
from taskmq._stores.base import Claim, Extend, Renewal, Settle, Settlement
from tests.support.signals import TIMEOUT
from tests.support.waiting import until
from tests.unit.server.kit import Running


def test_doctor_names_a_failing_handler(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        task = app.ref("sync", retry=Retry(max_attempts=50)).enqueue()
        for delay in (0, 0, 3_600_000_000):
            (delivery,) = app.store.claim(Claim(queues=[task.queue], limit=1, worker="w")).deliveries
            app.store.settle(Settle(items=[Settlement(delivery, outcome.Retry(delay, "KeyError: 1"))]))
        assert any("sync keeps failing with KeyError" in finding.text for finding in app.doctor())


def test_server_counts_a_crash_on_the_last_attempt(tenant: Running) -> None:
    def read_counter() -> float:
        lines = tenant.http.get("/metrics").text.splitlines()
        (line,) = [line for line in lines if line.startswith('taskmq_tasks_finished_total{outcome="dead"}')]
        return float(line.split()[-1])

    with App(tenant.url, credentials=tenant.credentials()) as app:
        task, count_before = app.ref("pay", retry=Retry(max_attempts=1)).enqueue(), read_counter()
        app.queue(task.queue).configure(lease=5)
        (delivery,) = app.store.claim(Claim(queues=[task.queue], limit=1, worker="w", lease=5_000_000)).deliveries
        app.store.extend(Extend(items=[Renewal(delivery, started=True)]))
        until(lambda: task.state() == "FAILED" and read_counter() > count_before)


def test_debounced_call_is_superseded(tenant: Running) -> None:
    policy = Retry(max_attempts=1000, cap="50ms", until_superseded=True)
    with App(tenant.url, credentials=tenant.credentials()) as app:
        divide = app.task(name="divide", retry=policy, debounce=Debounce("7", wait="1ms"))(lambda number: 4 // number)
        first = divide.enqueue(0)
        with app.worker():
            until(lambda: first.info().attempts)
            assert divide.enqueue(2).result(TIMEOUT) == 2
        assert first.info().reason == "superseded"


@pytest.mark.parametrize("overlap", ["skip", "queue"])
def test_scheduled_run_is_superseded(tenant: Running, overlap: str) -> None:
    policy = Retry(max_attempts=1000, cap="50ms", until_superseded=True)
    with App(tenant.url, credentials=tenant.credentials()) as app:
        app.task(name="load", queue="initial", retry=policy)(lambda payload: 1 // 0)
        task = {"queue": "initial", "handler": "load", "payload": 1}
        definition = {"task": task, "trigger": {"type": "interval", "every_ms": 1000}, "overlap": overlap}
        response = tenant.http.post("/v1/schedules", json={"name": "load", "definition": definition})
        assert response.status_code == 201, response.text
        with app.worker():
            until(lambda: any(task.reason == "superseded" for task in app.tasks(state="failed")))


def test_task_without_its_handlers_key_fails_until_an_operator_retries_it(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        app.task(name="charge", queue="initial", key=lambda invoice: f"charge-{invoice}")(lambda invoice: None)
        handle = app.ref("charge", queue="initial").enqueue(7)
        with app.worker():
            until(lambda: handle.info().reason == "missing_options")
            app.dead_letters("initial").replay(handle.id)
            until(lambda: handle.info().state == "SUCCEEDED")
