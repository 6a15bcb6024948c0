"""A database server finds a customer's tasks and holds without reading those of the others."""

from functools import partial
from itertools import product

import pytest
from msgspec.structs import replace

from taskmq import App, ConfigError
from taskmq._model.queue import Partition
from taskmq._stores.base import MAX_SCANNED, Claim, Enqueue, Find, Settle, Settlement
from taskmq._stores.registry import open_schema
from taskmq.outcome import Dead
from tests.stores.redis.helpers import message
from tests.stores.sql.reads import new_place, rows_read
from tests.support.mariadb_server import mariadb_server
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


def erase(store, customer):
    with App("memory://") as app:
        app._store = store
        erasure = app.customer(customer).erase()
    assert (erasure.tasks, erasure.remaining) == (4, [])


def test_erasure_on_mariadb_reads_only_the_customers_rows():
    location = new_place(server := mariadb_server())
    rows_read(server, location, hold_orders)
    for customer in ("c7", "c8"):
        reads = rows_read(server, location, partial(erase, customer=customer), ("taskmq_tasks", "taskmq_history"))
        assert 0 < sum(reads.values()) < HOLDS / 4, reads
        server.execute("ANALYZE TABLE taskmq_tasks, taskmq_history", location)  # the second erasure has statistics


def test_late_page_on_mariadb_skips_the_customers_newer_tasks():
    location = new_place(server := mariadb_server())
    with App(server.url(location)) as app:
        messages = [app.ref("job", partition="acme").message() for _ in range(HOLDS)]
        task_ids = sorted(handle.id for handle in app.enqueue_many(messages))

    def read_page(store):
        page = store.find(Find(partition="acme", limit=5, look=10, after=task_ids[100]))
        assert [task.id for task in page.tasks] == task_ids[99:94:-1]

    reads = rows_read(server, location, read_page)
    assert 0 < sum(reads.values()) < HOLDS / 10, reads


def test_migration_on_mariadb_indexes_a_customers_tasks_inside_and_outside_orders():
    location = new_place(server := mariadb_server())
    for table, column in product(("tasks", "history"), ("code", "customer")):
        server.execute(f"DROP INDEX ix_taskmq_{table}_of_{column} ON taskmq_{table}", location)
    with App(server.url(location)) as app:
        task_ids = {"acme": [], "bolt": []}
        for number, customer in product(range(12), task_ids):
            handle = app.ref("job", partition=customer, ordered_by=None if number % 3 else f"o{number}").enqueue()
            task_ids[customer].append(handle.id)
            if number % 2:
                handle.cancel()
        with pytest.raises(ConfigError, match="run taskmq migrate up"):
            app.customer("acme").erase()
        assert len(open_schema(server.url(location)).up()) == 4
        find = partial(Find, partition="acme", limit=3, look=2)
        pages = [app.store.find(find())]
        while pages[-1].cursor is not None:
            pages.append(app.store.find(find(after=pages[-1].cursor)))
        assert [task.id for page in pages for task in page.tasks] == sorted(task_ids["acme"], reverse=True)
        assert app.customer("acme").erase().tasks == 12
        assert sorted(task.id for task in app.tasks()) == sorted(task_ids["bolt"])
