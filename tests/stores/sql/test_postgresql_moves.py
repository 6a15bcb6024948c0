"""A PostgreSQL database that was copied to a new server, or that has another encoding than UTF8."""

import uuid

import pytest

from taskmq import App, RequestRejected, Retry, TaskState
from taskmq._operate.actions.partitions import list_customers
from taskmq._stores.base import Claim
from taskmq._stores.registry import open_schema
from tests.support.sql_servers import postgres_server


def test_sequences_that_are_behind_their_tables_are_advanced():
    server, booked = postgres_server(), []
    schema = server.place(uuid.uuid4().hex)
    server.execute("ALTER SEQUENCE taskmq_seq RESTART WITH 1000000", schema)
    with App(server.url(schema)) as app:
        app.ref("book").using(ordered_by="account").enqueue(1)
    for sequence in ("taskmq_seq", "taskmq_queues_queue_id_seq", "taskmq_handlers_handler_id_seq"):
        server.execute(f"ALTER SEQUENCE {sequence} RESTART", schema)
    with App(server.url(schema)) as app:
        book = app.task(name="book", ordered_by="account")(lambda number: booked.append(number))
        book.enqueue(2)
        app.ref("other", queue="new").enqueue()
        with app.worker() as worker:
            assert worker.drain(20)
    assert booked == [1, 2]


def test_sequence_is_advanced_past_the_task_that_a_customer_s_id_was_made_from():
    server = postgres_server()
    schema = server.place(uuid.uuid4().hex)
    with App(server.url(schema)) as app:
        app.task(name="book", retention=0)(lambda: None).using(partition="acme", ordered_by="1").enqueue()
        app.customer("acme").configure(weight=2)
        with app.worker() as worker:
            assert worker.drain(20)
    server.execute("UPDATE taskmq_flows SET flow_id=(1::bigint<<62)+(77<<16) WHERE code='acme'", schema)
    server.execute("ALTER SEQUENCE taskmq_seq RESTART", schema)
    with App(server.url(schema)) as app:
        assert app.ref("book").enqueue().info().seq > 77


def test_ascii_names_work_in_a_database_without_unicode():
    server, database = postgres_server(), f"latin{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {database} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    open_schema(url := server.url(database=database)).up()
    with App(url) as app:
        app.enqueue_many(app.ref("job", partition="acme").message(number) for number in range(600))
        app.ref("job", partition='"').enqueue()
        assert len(app.store.claim(Claim(queues=["default"], limit=2, worker="w", lease=10**7)).deliveries) == 2
        assert {info.code for info in list_customers(app.store, app.store.stats(), 10)} == {"acme", '"'}


def test_text_that_the_encoding_lacks_fails_only_its_own_task():
    server, database = postgres_server(), f"latin{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {database} ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0")
    open_schema(server.url(database=database)).up()
    with App(server.url(database=database)) as app:
        character = app.task(name="character")(lambda code: chr(code))

        @app.task(retry=Retry(max_attempts=1))
        def fail():
            raise ValueError("Bad gateway. " * 300)

        with pytest.raises(RequestRejected, match="encoding UTF8"):
            character.enqueue("€")
        failed, rejected, accepted = app.enqueue_many(
            [fail.message(), character.message(0x20AC), character.message(0xE9)]
        )
        with app.worker() as worker:
            assert worker.drain(20)
        assert failed.info().error.startswith("ValueError: Bad gateway.")
        assert (rejected.state(), rejected.info().reason, accepted.result()) == (TaskState.FAILED, "rejected", "é")
        assert "encoding" in [finding.check for finding in app.doctor()]
