"""A database server finds a customer's tasks and holds without reading those of the others."""

import dataclasses
from itertools import product

import pytest
from msgspec.structs import replace

from taskmq import App, ConfigError
from taskmq._model.queue import Partition
from taskmq._stores.base import MAX_SCANNED, Claim, Enqueue, Find, Settle, Settlement
from taskmq._stores.common.server_store import Search
from taskmq._stores.registry import open_schema
from taskmq.outcome import Ack, Dead
from tests.stores.redis.helpers import message
from tests.stores.sql.reads import count_reads, new_place, rows_read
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
def test_reads_on_postgresql_cover_only_the_customers_rows(has_statistics):
    location = new_place(server := postgres_server())
    rows_read(server, location, hold_orders)  # this waits until the sessions have reported their reads
    if has_statistics:
        server.execute("ANALYZE taskmq_tasks, taskmq_history", location)

    def read_customer(store):
        assert store.held_codes("q", None, "c7") == ["!14", "!15"]
        assert len(store.find(Find(partition="c7", look=MAX_SCANNED)).tasks) == 4

    reads = rows_read(server, location, read_customer, ("taskmq_tasks", "taskmq_history"))
    assert sum(reads.values()) < HOLDS / 10, reads


def add_customers(app, numbers):
    """Give each customer a finished and a waiting task, both inside and outside an order."""
    customers = [f"c{number}" for number in numbers]
    calls = [app.ref("job", partition=name, ordered_by=order) for name in customers for order in (None, name)]
    app.enqueue_many(call.message() for call in calls)
    while deliveries := app.store.claim(Claim(queues=["default"], limit=500, worker="w")).deliveries:
        app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
    app.enqueue_many(call.using(delay=3600).message() for call in calls)


def erase(app, customer):
    erasure = app.customer(customer).erase()
    assert (erasure.tasks, erasure.remaining) == (4, [])


@pytest.mark.parametrize("has_statistics", [False, True])
def test_erasure_on_mariadb_reads_no_more_among_ten_times_the_records(has_statistics):
    location, read_counts = new_place(server := mariadb_server()), []
    with App(server.url(location)) as app:
        for numbers in (range(25), range(25, 250)):
            add_customers(app, numbers)
            if has_statistics:
                server.execute("ANALYZE TABLE taskmq_tasks, taskmq_history, taskmq_flows", location)
            read_counts.append(count_reads(server, erase, app, f"c{numbers[7]}"))
    assert 0 < read_counts[1] <= 1.5 * read_counts[0]


def test_late_page_on_mariadb_skips_the_customers_other_tasks():
    location = new_place(server := mariadb_server())
    with App(server.url(location)) as app:
        calls = [app.ref("job", partition="acme", ordered_by=order) for order in (None, "o")] * (HOLDS // 2)
        task_ids = sorted(handle.id for handle in app.enqueue_many(call.message() for call in calls))

        def read_page():
            page = app.store.find(Find(partition="acme", limit=5, look=10, after=task_ids[500]))
            assert [task.id for task in page.tasks] == task_ids[499:494:-1]

        assert 0 < count_reads(server, read_page) < HOLDS / 4


def read_pages(store, search):
    pages = [store.find(search)]
    while pages[-1].cursor is not None:
        pages.append(store.find(dataclasses.replace(search, after=pages[-1].cursor)))
    return [task.id for page in pages for task in page.tasks]


def test_migration_on_mariadb_indexes_a_customers_tasks_inside_and_outside_orders():
    location = new_place(server := mariadb_server())
    for table, column in product(("tasks", "history"), ("code", "customer")):
        server.execute(f"DROP INDEX ix_taskmq_{table}_of_{column} ON taskmq_{table}", location)
    with App(server.url(location)) as app:
        task_ids = {"acme": [], "bolt": []}
        for number, customer in product(range(12), task_ids):
            order, tags = None if number % 3 else f"o{number}", ["early"] if number < 7 else []
            handle = app.ref("job", partition=customer, ordered_by=order, tags=tags).enqueue()
            task_ids[customer].append(handle.id)
            if number % 2:
                handle.cancel()
        with pytest.raises(ConfigError, match="run taskmq migrate up"):
            app.customer("acme").erase()
        assert len(open_schema(server.url(location)).up()) == 4
        for (limit, look), tag, oldest_first in product([(3, 2), (2, 5)], (None, "early"), (False, True)):
            search = Search(partition="acme", limit=limit, look=look, tag=tag, oldest_first=oldest_first)
            expected_ids = sorted(task_ids["acme"][: 7 if tag else None], reverse=not oldest_first)
            assert read_pages(app.store, search) == expected_ids
        assert app.customer("acme").erase().tasks == 12
        assert sorted(task.id for task in app.tasks()) == sorted(task_ids["bolt"])
