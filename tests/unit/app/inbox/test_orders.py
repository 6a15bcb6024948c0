"""A row keeps its place in its order, its expiry and its key, whatever other rows and calls do."""

import asyncio
import re
import time
from contextlib import closing

import pytest
from sqlalchemy import NullPool
from sqlalchemy.ext.asyncio import create_async_engine

from taskmq import (
    ConfigError,
    InvalidArgument,
    QueueConfig,
    QueueFull,
    TaskMQError,
    TaskState,
    TransportUnavailable,
    current,
)
from taskmq._app.inbox import conversion, earlier_rows
from taskmq._app.inbox.caller import CallerConnection
from taskmq._app.inbox.connections import _DriverConnection
from taskmq._app.inbox.table import PAGE_BYTES
from taskmq.testing import Sandbox
from tests.release.docs.pages import PAGES
from tests.support.inbox import ENGINES

in_store = pytest.mark.parametrize("layout", ENGINES)
on_sqlite = pytest.mark.parametrize("layout", ["sqlite"])


def drain(app):
    with app.worker(concurrency=1) as worker:
        assert worker.drain(timeout=60)


def declare(app, **options):
    """Register a handler with one order for each document, and return it with the list of its calls."""
    calls = []
    position = {
        "partition": lambda customer: customer,
        "ordered_by": lambda customer, document: f"{customer}/{document}",
    }

    @app.task(name="publish", **position | options)
    def publish(customer: str, document: int, text: str) -> None:
        calls.append(f"{customer}/{document} {text[:9]}")

    return publish, calls


@pytest.fixture
def statements(monkeypatch):
    """Record the statements on the inbox, each with the size of its result."""
    sizes = []
    for kind in (_DriverConnection, CallerConnection):

        def query(self, statement, parameters=(), original=kind.query):
            rows = original(self, statement, parameters)
            sizes.append(sum(len(value) for row in rows for value in row if isinstance(value, bytes)))
            return rows

        monkeypatch.setattr(kind, "query", query)
    return sizes


@pytest.mark.parametrize(
    ("arguments", "held_orders"),
    [
        (["acme", 1, None], ["acme/1"]),
        ({"customer": "acme", "document": 1, "txet": "a"}, ["acme/1"]),
        (["acme", 1, "a" * 300_000], ["acme/1"]),
        (["acme", 1, "a" * 2_000_000], ["acme/1"]),
        (["acme", "one", "a"], ["acme/1", "acme/2"]),
        ({"customer": "acme"}, ["acme/1", "acme/2"]),
        ([None, 1, "a"], []),
    ],
    ids=["null", "misspelt", "large", "oversized", "wrong order", "no order", "no customer"],
)
def test_rejected_row_holds_its_order_or_else_its_customer(app, sender, arguments, held_orders):
    publish, calls = declare(app)
    documents = {"acme/1": ["acme", 1], "acme/2": ["acme", 2], "bolt/1": ["bolt", 1]}
    sender.insert_many([("publish", arguments, ""), *(("publish", [*call, "row"], "") for call in documents.values())])
    drain(app)
    for name, call in documents.items():
        if name in held_orders:
            with pytest.raises(TaskMQError, match=r"would pass row 1 .* rejected .* set its error to NULL"):
                publish.enqueue(*call, "call")
        else:
            publish.enqueue(*call, "call")
    drain(app)
    assert sorted(calls) == [
        f"{name} {text}" for name in documents if name not in held_orders for text in ("call", "row")
    ]
    sender.execute("DELETE FROM shop_inbox WHERE id = 1")
    publish.enqueue("acme", 1, "last")
    drain(app)
    assert [call for call in calls if "acme/1" in call and "call" not in call] == ["acme/1 row", "acme/1 last"]


def test_held_rows_do_not_hide_the_later_rows_of_their_customer(app, sender, monkeypatch):
    monkeypatch.setattr(conversion, "BATCH_SIZE", 3)
    _, calls = declare(app)
    texts = [None, *"abcdefgh"]
    sender.insert_many(
        [*(("publish", ["acme", 1, text], "acme") for text in texts), ("publish", ["acme", 2, "a"], "acme")]
    )
    with app.worker(concurrency=1) as worker:
        assert worker.drain(60)
        assert calls == ["acme/2 a"]
        sender.execute("UPDATE shop_inbox SET arguments = %s, error = NULL WHERE id = 1", '["acme", 1, "0"]')
        assert worker.drain(60)
    assert calls[1:] == [f"acme/1 {text}" for text in "0abcdefgh"]


@pytest.mark.parametrize(("column", "partition"), [("acme", None), ("", "acme"), ("acme", "acme")])
def test_call_converts_only_the_rows_of_its_order(app, sender, column, partition):
    publish, calls = declare(app, partition=None)
    sender.insert_many([("publish", ["acme", document, "row"], column) for document in (1, 2, 1)])
    publish.using(partition=partition).enqueue("acme", 1, "call")
    assert sender.execute("SELECT id FROM shop_inbox") == [(2,)]
    drain(app)
    assert [call for call in calls if "/1" in call] == ["acme/1 row", "acme/1 row", "acme/1 call"]


def test_call_without_a_customer_converts_no_row_that_an_invalid_row_holds(app, sender, monkeypatch):
    monkeypatch.setattr(earlier_rows, "MAX_WAIT", 0.05)
    publish, calls = declare(app, partition=None)
    rows = [(2, "early"), ("one", "new"), (1, "final")]
    sender.insert_many([("publish", ["acme", *row], "acme") for row in rows])
    publish.enqueue("acme", 2, "call")
    with pytest.raises(TransportUnavailable, match="would pass row 2"):
        publish.enqueue("acme", 1, "paid")
    drain(app)
    with pytest.raises(TaskMQError, match=r"would pass row 2 .* rejected"):
        publish.enqueue("acme", 1, "paid")
    sender.execute("UPDATE shop_inbox SET arguments = %s, error = NULL WHERE id = 2", '["acme", 1, "new"]')
    publish.enqueue("acme", 1, "paid")
    drain(app)
    assert calls == ["acme/2 early", "acme/2 call", "acme/1 new", "acme/1 final", "acme/1 paid"]


def test_row_inherits_nothing_from_the_task_that_converts_it(app, sender):
    publish = app.task(name="publish", ordered_by="doc")(lambda customer, document, text: None)

    @app.task(name="sync", partition="bolt")
    def sync():
        sender.insert("publish", ["acme", 1, "row"])
        publish.enqueue("acme", 1, current().handler)

    with Sandbox(app, inbox=True) as sandbox:
        sync.enqueue()
        sandbox.run()
        assert {task.args[2]: task.customer for task in app.tasks(handler="publish")} == {"row": None, "sync": "bolt"}
        assert [call.arguments["text"] for call in sandbox.enqueued(publish)] == ["row", "sync"]


def begin(sender):
    connection = sender.connect()
    if sender.engine == "mariadb":
        connection.autocommit(False)
    sender.execute("BEGIN", connection=connection)
    return closing(connection)


@in_store
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
def test_call_follows_committed_rows_and_those_of_its_own_transaction(app, sender, end):
    publish, calls = declare(app)
    publish.enqueue("acme", 1, "first")
    sender.insert("publish", ["acme", 1, "committed"], "acme")
    with begin(sender) as connection:
        sender.insert("publish", ["acme", 1, "own" + "é" * 9000], "acme", connection=connection)
        publish.using(connection=connection).enqueue("acme", 1, "call")
        sender.execute(end, connection=connection)
    drain(app)
    texts = ["first", "committed", *["ownéééééé", "call"] * (end == "COMMIT")]
    assert (calls, sender.errors()) == ([f"acme/1 {text}" for text in texts], [])


@pytest.mark.parametrize("layout", ["postgresql", "mariadb"])
def test_call_with_an_old_snapshot_follows_the_current_rows(app, sender):
    publish, calls = declare(app)
    publish.enqueue("acme", 1, "first")
    sender.insert("publish", ["acme", 1, "gone"], "acme")
    with begin(sender) as connection:
        if sender.engine == "postgresql":
            sender.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ", connection=connection)
        sender.execute("SELECT count(*) FROM shop_inbox", connection=connection)
        drain(app)
        sender.insert("publish", ["acme", 1, "hidden"], "acme")
        publish.using(connection=connection).enqueue("acme", 1, "call")
        sender.execute("COMMIT", connection=connection)
    drain(app)
    assert calls == [f"acme/1 {text}" for text in ("first", "gone", "hidden", "call")]


@pytest.mark.parametrize(
    ("layout", "scheme"),
    [("sqlite", "sqlite+aiosqlite"), ("postgresql", "postgresql+asyncpg"), ("mariadb", "mysql+aiomysql")],
)
def test_async_transaction_converts_its_own_row(app, sender, scheme):
    publish, calls = declare(app)
    publish.enqueue("acme", 1, "first")
    address = sender.url.partition(":")[2]
    arguments = {"server_settings": {"search_path": sender.location}} if "asyncpg" in scheme else {}

    async def send():
        url = f"{scheme}:{address.partition('&options')[0]}"
        engine = create_async_engine(url, poolclass=NullPool, connect_args=arguments)
        async with engine.begin() as connection:
            await connection.exec_driver_sql(
                """INSERT INTO shop_inbox (handler, arguments) VALUES ('publish', '["acme", 1, "own"]')"""
            )
            await publish.using(connection=connection).aenqueue("acme", 1, "call")

    asyncio.run(send())
    drain(app)
    assert calls == ["acme/1 first", "acme/1 own", "acme/1 call"]


@in_store
def test_only_an_ordered_call_reads_the_inbox_and_only_once(app, sender, statements):
    publish, _ = declare(app)
    sender.insert("publish", ["bolt", 1, "row"], "bolt")
    app.ref("other").enqueue()
    with begin(sender) as connection:
        publish.using(connection=connection).enqueue("acme", 1, "")
        statements.clear()
        publish.using(connection=connection).enqueue("acme", 1, "")
        assert len(statements) == (2 if sender.engine == "mariadb" else 1)
    statements.clear()
    publish.using(ordered_by=None).enqueue("acme", 1, "")
    assert statements == []
    publish.enqueue("acme", 1, "")
    assert len(statements) == 1


@on_sqlite
def test_call_raises_and_stores_nothing_if_a_row_stays(make_app, sender, monkeypatch):
    monkeypatch.setattr(earlier_rows, "MAX_WAIT", 0.05)
    app = make_app(queues={"default": QueueConfig(max_queued=1)})
    publish, _ = declare(app)
    sender.insert_many([("newer", [], "bolt"), *[("publish", ["acme", 1, "row"], "acme")] * 2])
    with pytest.raises(TransportUnavailable, match=r"would pass row 1 .* let a worker convert or reject it"):
        publish.enqueue("bolt", 1, "call")
    with pytest.raises(QueueFull):
        publish.enqueue("acme", 1, "call")
    assert ([task.args[2] for task in app.tasks()], sender.errors()) == (["row"], [None, None])


@on_sqlite
def test_async_calls_that_wait_for_a_row_keep_their_sequence_and_delay_no_others(app, sender, monkeypatch):
    monkeypatch.setattr(earlier_rows, "MAX_WAIT", 60.0)
    publish, calls = declare(app)
    sender.insert_many([("newer", [], "acme"), ("publish", ["bolt", 1, "row"], "bolt")])

    async def enqueue():
        waiting = asyncio.gather(*(publish.aenqueue("acme", 1, text) for text in "abc"))
        other_calls = publish.aenqueue("bolt", 1, "call"), publish.using(ordered_by=None).aenqueue("crest", 1, "call")
        try:
            await asyncio.wait_for(asyncio.gather(*other_calls), 30)
            assert not waiting.done()
        finally:
            sender.execute("DELETE FROM shop_inbox WHERE handler = 'newer'")
            await waiting

    asyncio.run(enqueue())
    drain(app)
    assert [call for call in calls if "acme" in call] == ["acme/1 a", "acme/1 b", "acme/1 c"]
    assert [call for call in calls if "bolt" in call] == ["bolt/1 row", "bolt/1 call"]


@on_sqlite
def test_async_call_whose_wait_times_out_raises_alone(app, sender, monkeypatch):
    monkeypatch.setattr(earlier_rows, "MAX_WAIT", 0.05)
    publish, _ = declare(app)
    sender.insert("newer", [], "acme")

    async def enqueue():
        return await asyncio.gather(
            *(publish.aenqueue(name, 1, "") for name in ("acme", "bolt")), return_exceptions=True
        )

    error, handle = asyncio.run(enqueue())
    assert isinstance(error, TransportUnavailable)
    assert [task.id for task in app.tasks()] == [handle.id]


@in_store
def test_call_needs_no_table_but_a_usable_one(app, sender):
    publish, _ = declare(app)
    sender.execute("ALTER TABLE shop_inbox DROP COLUMN created_at")
    with pytest.raises(ConfigError, match="has no column created_at"):
        publish.enqueue("acme", 1, "call")
    sender.execute("DROP TABLE shop_inbox")
    publish.enqueue("acme", 1, "call")
    with begin(sender) as connection:
        publish.using(connection=connection).enqueue("acme", 1, "call")
        sender.execute("COMMIT", connection=connection)
    assert len(list(app.tasks())) == 2


def test_row_expires_from_its_creation_and_is_the_same_call_for_a_key(app, sender):
    publish, calls = declare(app, expires="1h", key=lambda document: document)
    sender.insert_many([("publish", ["acme", document, "a"], "") for document in (1, 2)])
    sender.execute("UPDATE shop_inbox SET created_at = '2020-01-01 00:00:00' WHERE id = 1")
    sender.insert("publish", {"text": "a", "document": 2, "customer": "acme"})
    drain(app)
    assert publish.enqueue("acme", 2, "a").duplicate
    assert (calls, sender.errors()) == (["acme/2 a"], [])
    assert sorted(task.state for task in app.tasks()) == [TaskState.EXPIRED, TaskState.SUCCEEDED]


def test_row_whose_key_was_taken_stays_rejected(app, sender):
    _, calls = declare(app, key=lambda document: document, key_until="finished")
    sender.insert_many([("publish", ["acme", 1, text], "") for text in "ab"])
    with app.worker(queues=["other"]) as worker:  # the first task must not finish before the second row is read
        assert worker.drain(60)
    for _ in range(2):
        drain(app)
    assert (calls, "is taken" in sender.errors()[0]) == (["acme/1 a"], True)


@in_store
def test_statements_and_batches_are_bounded_in_bytes(app, sender, statements):
    _, calls = declare(app)
    for number in range(100):
        sender.insert("publish", ["acme", 1, f"{number:09}" + "a" * (10, 20_000, 200_000)[number % 3]], "acme")
    drain(app)
    assert calls == [f"acme/1 {number:09}" for number in range(100)]
    assert max(statements) < PAGE_BYTES * 1.1


@pytest.mark.parametrize(
    ("layout", "setup", "time_expression"),
    [
        ("postgresql", "SET timezone = 'America/Chicago'", "now() + interval '1 hour'"),
        ("mariadb", "SET time_zone = '-06:00'", "NOW() + INTERVAL 1 HOUR"),
        ("mariadb", "ALTER TABLE shop_inbox MODIFY run_after datetime(6)", "UTC_TIMESTAMP() + INTERVAL 1 HOUR"),
    ],
)
def test_time_is_read_whatever_the_settings_of_the_sessions(app, sender, monkeypatch, setup, time_expression):
    monkeypatch.setenv("PGDATESTYLE", "SQL, DMY")
    monkeypatch.setenv("PGTZ", "Asia/Kolkata")
    declare(app)
    sender.execute(setup)
    columns = "handler, arguments, run_after"
    sender.execute(f"""INSERT INTO shop_inbox ({columns}) VALUES ('publish', '["acme", 1, ""]', {time_expression})""")
    drain(app)
    (task,) = app.tasks()
    assert task.available_at / 1e6 - time.time() == pytest.approx(3600, abs=300)


@pytest.mark.parametrize("layout", ["sqlite", "mariadb"])
def test_trigger_of_the_guide(app, sender):
    (trigger,) = re.findall(r"```sql\n(.*?)```", PAGES["inbox.md"].read_text(), re.DOTALL)
    calls = []

    @app.task(name="shop.publish", ordered_by=lambda document, **_: document)
    def publish(document: int, text: str) -> None:
        calls.append((document, text, current().customer))

    sender.execute("CREATE TABLE documents (id int PRIMARY KEY, customer text NOT NULL, text text NOT NULL)")
    sender.execute(trigger)
    sender.execute(trigger.replace("publish_new AFTER INSERT", "publish_change AFTER UPDATE"))
    sender.execute("INSERT INTO documents VALUES (8, 'acme', 'an offer')")
    for statement in (
        "BEGIN",
        "UPDATE documents SET text = 'a mistake'",
        "ROLLBACK",
        "UPDATE documents SET text = '7'",
    ):
        sender.execute(statement)
    publish.enqueue(8, "paid")
    drain(app)
    assert calls == [(8, "an offer", "acme"), (8, "7", "acme"), (8, "paid", None)]


@on_sqlite
def test_connection_without_a_transaction_rejects_no_row(app, sender):
    publish, _ = declare(app)
    app.ref("other").enqueue()
    sender.insert("publish", ["acme", 1, "row"])
    with pytest.raises(InvalidArgument, match="BEGIN"):
        publish.using(connection=sender.connection).enqueue("acme", 1, "call")
    assert sender.errors() == [None]


@on_sqlite
def test_row_has_booleans_and_json_as_sqlite_writes_them(app, sender):
    calls = []

    @app.task(name="save", ordered_by=lambda is_draft, **_: f"drafts-{is_draft}")
    def save(is_draft: bool, sizes: list[int]) -> None:
        calls.append((is_draft, sizes))

    sender.execute("INSERT INTO shop_inbox (handler, arguments) VALUES ('save', json_array(1 = 1, '[7]'))")
    save.enqueue(True, [8])
    drain(app)
    assert calls == [(True, [7]), (True, [8])]
