"""A worker bounds its claims by the size of the tasks that it has received."""

import time

import pytest

from taskmq import App
from taskmq._worker.claiming.fetch import Fetch

pytestmark = pytest.mark.simulated


def test_large_tasks_are_claimed_in_parts_and_still_fill_every_slot(monkeypatch):
    claim_sizes, accept_claim = [], Fetch._accept_claim

    def record_claim(fetch, reserved, *arguments):
        claim_sizes.append(len(reserved.deliveries))
        accept_claim(fetch, reserved, *arguments)

    monkeypatch.setattr(Fetch, "_accept_claim", record_claim)
    with App("memory://") as app:
        started_texts = []

        @app.task
        def index(text):
            started_texts.append(text)
            time.sleep(10)

        with app.worker(concurrency=32):
            index.enqueue("x" * 200_000).result(timeout=60)
            app.enqueue_many([index.message("x" * 200_000) for _ in range(32)])
            time.sleep(5)
            assert len(started_texts) == 33
    assert max(claim_sizes) == 10
