"""The settings and the table of an inbox, and the errors that say how to correct them."""

import re
import select
import socket
import subprocess
import sys
import uuid
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from taskmq import App, ConfigError
from taskmq._app.inbox.schema import create_statements
from taskmq.web import Dashboard
from tests.support.inbox import ENGINES, Sender
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

on_databases = pytest.mark.parametrize("layout", ENGINES)


def start_error(app: App) -> str:
    with pytest.raises(ConfigError) as error:
        app.worker(queues=["default"]).start()
    assert str(error.value) in [finding.text for finding in app.doctor()]
    return str(error.value)


def assert_converts(app: App, sender: Sender) -> None:
    app.task(name="save", ordered_by="doc")(lambda: None)
    sender.insert_many([("save", [], "acme"), ("unknown", [], "acme")])
    with app.worker() as worker:
        assert worker.drain(60)
    assert [task.state for task in app.tasks()] == ["SUCCEEDED"]
    assert sender.errors() == ["no worker has the handler 'unknown'"]


@pytest.mark.parametrize(
    ("settings", "error"),
    [
        *(({"inbox": name}, "is not a name of 1 to 63 bytes") for name in ("", "x" * 64, "a\0", "\ud800", 7)),
        ({"inbox_url": "sqlite:///shop.db"}, "inbox_url is set without inbox"),
        ({"inbox": "a", "inbox_url": "shop.db"}, "inbox_url .* is not a database's URL"),
        ({"inbox": "a", "inbox_url": b"postgresql://a:secret@db"}, "inbox_url of type bytes is not"),
    ],
)
def test_invalid_settings_are_rejected(settings, error):
    with pytest.raises(ConfigError, match=error):
        App("memory://", **settings)


def test_settings_are_read_from_the_environment(monkeypatch):
    monkeypatch.setenv("TASKMQ_INBOX", "shop_inbox")
    monkeypatch.setenv("TASKMQ_INBOX_URL", "sqlite:///shop.db")
    config = App("memory://").config
    assert (config.inbox, config.inbox_url) == ("shop_inbox", "sqlite:///shop.db")


def test_store_without_tables_needs_inbox_url():
    for url in ("memory://", redis_server().url(f"{uuid.uuid4().hex}:")):
        with App(url, inbox="shop_inbox") as app:
            assert "set inbox_url to the URL of the PostgreSQL" in start_error(app)


@pytest.mark.parametrize("scheme", ["amqp", "https"])
def test_rabbitmq_and_servers_are_rejected_before_any_connection(scheme, tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"{scheme}://127.0.0.1:{listener.getsockname()[1]}"
        app = App(url, inbox="shop_inbox", inbox_url=f"sqlite:///{tmp_path}/shop.db")
        with app, pytest.raises(ConfigError, match=r"an inbox cannot feed .* or remove the setting inbox"):
            app.worker(queues=["default"]).start()
        assert select.select([listener], [], [], 0)[0] == []


def test_missing_file_is_not_created(tmp_path):
    with App("memory://", inbox="shop_inbox", inbox_url=f"sqlite:///{tmp_path}/shop.db") as app:
        assert "there is no file" in start_error(app)
    assert list(tmp_path.iterdir()) == []


@on_databases
@pytest.mark.parametrize(
    ("damage", "cause", "lead"),
    [
        ("DROP TABLE shop_inbox", "does not exist", "create it with "),
        ("ALTER TABLE shop_inbox DROP COLUMN run_after", "has no column run_after", ": run "),
    ],
)
def test_statement_in_the_error_repairs_the_table(app, sender, damage, cause, lead):
    sender.execute(damage)
    error = start_error(app)
    assert cause in error
    for statement in error.partition(lead)[2].split(";")[:-1]:
        sender.execute(statement.replace("%", "%%"))
    assert_converts(app, sender)


@pytest.mark.parametrize("layout", ["postgresql+redis", "mariadb+redis"])
@pytest.mark.parametrize("privileges", ["INSERT", "SELECT, DELETE", "SELECT, UPDATE"])
def test_statement_in_the_error_grants_the_privileges(make_app, sender, privileges):
    user = f"user{uuid.uuid4().hex[:12]}"
    if sender.engine == "postgresql":
        sender.execute(f"CREATE ROLE {user} LOGIN")
        sender.execute(f"GRANT USAGE ON SCHEMA {sender.location} TO {user}")
        url, grantee = postgres_server().url(sender.location, user=user), user
    else:
        url, grantee = mariadb_server().url(sender.location, user=user), f"{user}@localhost"
        sender.execute(f"CREATE USER {grantee}")
    sender.execute(f"GRANT {privileges} ON shop_inbox TO {grantee}")
    app = make_app(inbox_url=url)
    sender.execute(start_error(app).partition(": run ")[2].removesuffix(";"))
    assert_converts(app, sender)


@on_databases
@pytest.mark.parametrize(
    ("column", "definition"),
    [("id", "char(4) PRIMARY KEY"), ("error", "varchar(500) NOT NULL"), ("error", "varchar(500) DEFAULT ''")],
)
def test_statement_in_the_error_replaces_a_table_with_a_wrong_column(app, sender, column, definition):
    sender.execute("DROP TABLE shop_inbox")
    statement = create_statements(sender.engine.replace("mariadb", "mysql"), "shop_inbox")[0]
    sender.execute(re.sub(rf"(?m)^  {column} [^,\n]*", f"{column} {definition}", statement).replace("%", "%%"))
    error = start_error(app)
    assert f"its column {column}" in error
    for statement in error.partition(", and run ")[2].split(";")[:-1]:
        sender.execute(statement.replace("%", "%%"))
    assert_converts(app, sender)


@pytest.mark.parametrize("layout", ["postgresql+redis"])
@pytest.mark.parametrize(
    "policies",
    [
        [],
        ["FOR SELECT USING (true)", "FOR UPDATE USING (true)"],
        ["USING (customer = 'bolt')"],
        ["TO CURRENT_USER USING (true)"],
        ["USING (true)", "AS RESTRICTIVE FOR DELETE USING (false)"],
    ],
)
def test_statement_in_the_error_passes_row_level_security(make_app, sender, policies):
    user = f"user{uuid.uuid4().hex[:12]}"
    sender.execute(f"CREATE ROLE {user} LOGIN")
    sender.execute(f"GRANT USAGE ON SCHEMA {sender.location} TO {user}")
    sender.execute(f"GRANT SELECT, UPDATE, DELETE ON shop_inbox TO {user}")
    sender.execute("ALTER TABLE shop_inbox ENABLE ROW LEVEL SECURITY")
    for number, policy in enumerate(policies):
        sender.execute(f"CREATE POLICY policy{number} ON shop_inbox {policy}")
    app = make_app(inbox_url=postgres_server().url(sender.location, user=user))
    sender.execute(start_error(app).partition(": run ")[2].replace("<the senders' role>", "CURRENT_USER"))
    assert_converts(app, sender)


@pytest.mark.parametrize("layout", ["postgresql", "postgresql+redis"])
def test_row_that_cannot_be_deleted_becomes_no_task(app, sender, caplog):
    app.task(name="save")(lambda: None)
    sender.execute("CREATE FUNCTION keep() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NULL; END'")
    sender.execute("CREATE TRIGGER keep BEFORE DELETE ON shop_inbox FOR EACH ROW EXECUTE FUNCTION keep()")
    sender.insert("save")
    with app.worker() as worker:
        until(lambda: "from being deleted" in caplog.text)
        assert list(app.tasks()) == []
        sender.execute("DROP TRIGGER keep ON shop_inbox")
        assert worker.drain(60)
    assert (len(list(app.tasks())), sender.errors()) == (1, [])


@on_databases
def test_name_of_the_table_is_quoted(make_app, layout, tmp_path):
    name = "a\"b`c'; d.%s ?{é}"
    with closing(Sender(layout, tmp_path, name=name)) as sender, make_app(url=sender.url, inbox=name) as app:
        assert_converts(app, sender)
        assert any("1 rejected row" in finding.text for finding in app.doctor())
        assert app.customer("acme").erase().tasks == 2


@pytest.mark.parametrize("layout", ["sqlite"])
def test_inbox_url_may_name_the_file_of_the_store(make_app, sender):
    assert_converts(make_app(inbox_url=f"{sender.url}?synchronous=full"), sender)


def test_invalid_text_in_postgresql_without_an_encoding_rejects_only_its_row():
    import psycopg

    server, name = postgres_server(), f"ascii_{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {name} ENCODING 'SQL_ASCII' LOCALE 'C' TEMPLATE template0")
    with psycopg.connect(server.dsn(name), autocommit=True) as connection:
        connection.execute("; ".join(create_statements("postgresql", "inbox")))
        connection.execute("INSERT INTO inbox (handler, customer) VALUES ('save', E'\\xff'), ('save', 'acme')")
    with App("memory://", inbox="inbox", inbox_url=server.url(database=name)) as app:
        app.task(name="save")(lambda: None)
        with app.worker() as worker:
            assert worker.drain(60)
        assert [task.partition for task in app.tasks()] == ["acme"]
        assert any("customer is not UTF-8" in finding.text for finding in app.doctor())


@on_databases
def test_running_worker_outlasts_a_missing_table(app, sender, caplog):
    calls = []
    app.task(name="save")(lambda: calls.append(1))
    with app.worker() as worker:
        sender.execute("DROP TABLE shop_inbox")
        until(lambda: "the inbox shop_inbox fails" in caplog.text)
        assert not worker.drain(0.1)
        sender.create_table()
        sender.insert("save")
        until(lambda: calls)


def test_app_without_an_inbox_gets_no_import_and_no_thread():
    program = """
import sys, threading
from taskmq import App
from taskmq.testing import Sandbox
app = App("memory://")
with app.worker(queues=["default"]) as worker:
    worker.drain(), app.doctor(), app.customer("acme").erase()
    print([thread.name for thread in threading.enumerate() if "inbox" in thread.name])
with Sandbox(app) as tasks:
    tasks.run()
print([name for name in sys.modules if "inbox" in name])
"""
    assert subprocess.check_output([sys.executable, "-c", program], text=True).split() == ["[]", "[]"]


@on_databases
def test_due_rows_count_as_demand(app, sender):
    app.task(name="mail", queue="mail")(lambda: None)
    app.task(name="save")(lambda: None).enqueue()
    sender.insert_many([("mail", [], "acme"), ("mail", [], "bolt"), ("save", [], "acme"), ("unknown", [], "acme")])
    statement = f"INSERT INTO {sender.name}(handler, arguments, run_after) VALUES ('mail', '[]', %s)"
    sender.execute(statement, f"{datetime.now(UTC) + timedelta(days=2):%Y-%m-%d %H:%M:%S}")
    with closing(Dashboard(app, access=lambda request: None)) as dashboard:
        text = dashboard.metrics().body.decode()
    demands = re.findall(r'^taskmq_queue_demand{queue="(\w+)"} (\d+)', text, re.MULTILINE)
    assert dict(demands) == {"default": "2", "mail": "2"}
