"""PostgreSQL finds a customer's tasks and holds without reading those of the others."""

import pytest
from msgspec.structs import replace

from taskmq._model.queue import Partition
from taskmq._stores.base import MAX_SCANNED, Claim, Enqueue, Find, Settle, Settlement
from taskmq.outcome import Dead
from tests.stores.redis.helpers import message
from tests.stores.sql.reads import new_place, rows_read
from tests.support.sql_servers import postgres_server

HOLDS = 1000


def hold_orders(store):
    numbers = [*range(HOLDS)] * 2
    messages = [replace(message(partition=f"!{at}"), customer=Partition(f"c{at // 2}")) for at in numbers]
    store.enqueue(Enqueue(messages=messages))
    while deliveries := store.claim(Claim(queues=["q"], limit=500, worker="w")).deliveries:
        store.settle(Settle(items=[Settlement(delivery, Dead("down")) for delivery in deliveries]))


@pytest.mark.parametrize("has_statistics", [False, True])
def test_reads_cover_only_the_customers_rows(has_statistics):
    location = new_place(server := postgres_server())
    rows_read(server, location, hold_orders)  # this waits until the sessions have reported their reads
    if has_statistics:
        server.execute("ANALYZE taskmq_tasks, taskmq_history", location)

    def read_customer(store):
        assert store.held_codes("q", None, "c7") == ["!14", "!15"]
        assert len(store.find(Find(partition="c7", look=MAX_SCANNED)).tasks) == 4

    reads = rows_read(server, location, read_customer, ("taskmq_tasks", "taskmq_history"))
    assert sum(reads.values()) < HOLDS / 10, reads
