"""Claims by capability return the worker's tasks in order, without scanning other handlers' tasks."""

from contextlib import closing

import pytest

from taskmq._model.message import Delivery
from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack
from tests.stores.sql.reads import new_place, rows_read
from tests.stores.sql.server_faults import shared_server
from tests.support.sql_fill import Server, fill_tasks

EACH, BATCH = 20_000, 20


@pytest.fixture(scope="module", params=["postgresql", "mariadb"])
def server(request: pytest.FixtureRequest) -> Server:
    return shared_server(request.param).server


@pytest.fixture(scope="module", params=[False, True], ids=["unpartitioned", "partitioned"])
def schema_name(server: Server, request: pytest.FixtureRequest) -> str:
    """200,000 tasks, every other one for ``x`` or ``y``; or as many partitions with one task each."""
    schema_name = new_place(server)
    count = EACH // 5 if request.param else 2 * EACH  # a partition costs two rows and more indexes
    fill_tasks(server, schema_name, "q", count, ("x", "y"), partitioned=request.param)
    return schema_name


def claims(store: Store, handler: str, n: int = BATCH) -> list[Delivery]:
    """Claim and immediately settle the tasks of a worker that has only this handler."""
    params = Claim(queues=["q"], limit=n, worker=handler, handlers=[(handler, "")])
    deliveries = store.claim(params).deliveries
    assert all(store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])))
    return deliveries


def test_workers_claim_only_their_handlers_in_order(server: Server, schema_name: str) -> None:
    """Two workers with different handlers on one queue take turns; none of them meets what is the other's."""
    by_handler: dict[str, list[Delivery]] = {"x": [], "y": []}
    with (
        closing(open_store(server.url(schema_name))) as first_store,
        closing(open_store(server.url(schema_name))) as other,
    ):
        for _ in range(10):
            by_handler["x"] += claims(first_store, "x")
            by_handler["y"] += claims(other, "y")
    for handler, deliveries in by_handler.items():
        assert {delivery.handler for delivery in deliveries} == {handler}
        numbers = [delivery.token for delivery in deliveries]
        assert numbers == list(range(numbers[0], numbers[0] + 2 * len(deliveries), 2)), (
            "every other one, and none left out"
        )


def test_foreign_tasks_ahead_are_not_read(server: Server, schema_name: str) -> None:
    fill_tasks(server, schema_name, "q", 200, ("z",), partitioned=_partitioned(server, schema_name))
    rounds = 5
    read = rows_read(server, schema_name, lambda store: [claims(store, "z") for _ in range(rounds)])
    greedy = {name: rows / (rounds * BATCH) for name, rows in read.items() if rows > 25 * rounds * BATCH}
    assert greedy == {}, "rows read for each task that was claimed"
    assert sum(read.values()) > rounds * BATCH, "nothing was counted"


def _partitioned(server: Server, schema_name: str) -> bool:
    return bool(server.execute("SELECT 1 FROM taskmq_flows LIMIT 1", schema_name))
