"""Customers share the time of the workers that report no durations: WebSocket, polling and push workers."""

import time
from collections import Counter
from contextlib import closing

import pytest

from taskmq import Partition, QueueConfig
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._server.database import migrations
from taskmq._server.stores import Stores
from taskmq._stores.base import Claim, Enqueue
from taskmq._stores.common.server_store import FinishTask, StartTask
from taskmq.outcome import Ack, Dead

LEASE = 30_000_000
DURATIONS = {"slow": 10, "quick": 1}


@pytest.mark.simulated
@pytest.mark.parametrize("outcome", [Ack(None), Dead("timeout")])
def test_time_from_start_to_finish_is_charged(tmp_path, outcome):
    used_time = Counter()
    migrations.up(url := f"sqlite:///{tmp_path}/tasks.db")
    with closing(Stores(url)) as stores:
        store = stores.of("environment")
        store.configure_latest("q", lambda: QueueConfig(share="time"))
        messages = [
            Message(id=new_id(), queue="q", handler="h", body=b"{}", partition=Partition(customer))
            for customer in [*DURATIONS] * 110
        ]
        store.enqueue(Enqueue(messages=messages))
        for _ in range(110):
            (delivery,) = store.claim(Claim(queues=["q"], limit=1, worker="session", reservation=True)).deliveries
            store.steps("session", [StartTask(delivery.id, delivery.epoch, LEASE)])
            time.sleep(DURATIONS[delivery.partition])
            used_time[delivery.partition] += DURATIONS[delivery.partition]
            store.steps("session", [FinishTask(delivery.id, delivery.epoch, outcome, "")])
    assert used_time["slow"] == pytest.approx(used_time["quick"], rel=0.15)
