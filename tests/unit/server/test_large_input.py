"""Input that a database store accepts also works through a server, whose requests are limited in size."""

import pytest

from taskmq import App, Dead, IdempotencyConflict, TaskFailed, outcome
from taskmq._model.queue import MAX_WEIGHT
from tests.unit.server.kit import Running


def test_long_dead_reason_is_truncated_and_the_worker_continues(tenant: Running) -> None:
    assert outcome.Dead("x" * 10_000).reason == "x" * (outcome.MAX_REASON - 1) + "…"
    with App(tenant.url, credentials=tenant.credentials()) as app:

        @app.task(queue="initial")
        def check(size: int) -> str:
            if size:
                raise Dead("x" * size)
            return "fine"

        with app.worker(concurrency=1):
            with pytest.raises(TaskFailed) as caught:
                check.enqueue(10_000_000).result(timeout=30)
            assert caught.value.reason == "x" * 253 + "…"  # 256 bytes
            assert check.enqueue(0).result(timeout=30) == "fine"


def test_enqueue_many_is_split_only_when_it_exceeds_one_request(tenant: Running) -> None:
    with App(tenant.url, credentials=tenant.credentials()) as app:
        task = app.ref("h", queue="initial")
        large = [task.message("x" * 200_000) for _ in range(45)]
        task.using(key="taken").enqueue(1)
        with pytest.raises(IdempotencyConflict):
            app.enqueue_many([*large[:28], task.using(key="taken").message(2)])
        assert app.store.stats()[0].ready == 1
        assert [handle.id for handle in app.enqueue_many(large)] == [message.id for message in large]
        assert app.store.stats()[0].ready == 46


def test_partition_weight_has_the_range_of_the_library(tenant: Running) -> None:
    task = {"queue": "initial", "handler": "h", "partition": "p"}
    for weight, status in ((MAX_WEIGHT, 201), (MAX_WEIGHT + 1, 400)):
        body, headers = {**task, "partition_weight": weight}, {"Idempotency-Key": str(weight)}
        assert tenant.http.post("/v1/tasks", json=body, headers=headers).status_code == status
