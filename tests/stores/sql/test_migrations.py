"""Schema migrations on database servers, while workers use the tables."""

import sqlite3
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import replace
from pathlib import Path

import psycopg
import pymysql
import pytest
from click.testing import CliRunner

from taskmq._stores.connections.reconnect import RecoverableConfigError
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.constants import ADDED_TABLES, LINE_INDEX, ORDER_INDEX
from taskmq._stores.sql.schema import plan
from taskmq._stores.sql.schema.migrations import Plan
from taskmq._stores.sql.schema.plan import store_plan
from taskmq._stores.sql.schema.scripts import read_script
from taskmq.cli.main import cli
from taskmq.errors import ConfigError, TransportError
from tests.stores.sql.helpers import acknowledge, claim, enqueue, work_off
from tests.stores.sql.server_faults import FaultableServer, shared_server
from tests.support.mariadb_server import MariadbServer
from tests.support.sql_fill import Server
from tests.support.waiting import until

TASKS = 1500
COLUMN = "taskmq_tasks.failed_retention"
STEPS = [f"add column {COLUMN}", f"add index {LINE_INDEX}", f"add index {ORDER_INDEX}"]
"""What the fixture ``old`` lacks."""


@pytest.fixture(params=["postgresql", "mariadb"])
def side(request: pytest.FixtureRequest) -> FaultableServer:
    return shared_server(request.param)


@pytest.fixture
def server(side: FaultableServer) -> Server:
    return side.server


@contextmanager
def _place(server: Server) -> Iterator[str]:
    """Create an empty schema or database."""
    name = f"m{uuid.uuid4().hex[:12]}"
    kind = "DATABASE" if isinstance(server, MariadbServer) else "SCHEMA"
    server.execute(f"CREATE {kind} {name}")
    yield name
    server.execute(f"DROP {kind} {name}" + ("" if isinstance(server, MariadbServer) else " CASCADE"))


@pytest.fixture
def empty(server: Server) -> Iterator[str]:
    with _place(server) as name:
        yield name


@pytest.fixture
def old(server: Server, empty: str) -> str:
    """A schema with tasks in it, which lacks a column and two indexes, as that of an earlier release does."""
    open_schema(server.url(empty)).up()
    with closing(open_store(server.url(empty))) as store:
        enqueue(store, TASKS)
    server.execute("ALTER TABLE {} DROP COLUMN {}".format(*COLUMN.split(".")), empty)
    for index in (LINE_INDEX, ORDER_INDEX):
        _drop_index(server, empty, index)
    return empty


def _drop_index(server: Server, location: str, name: str) -> None:
    server.execute(f"DROP INDEX {name}" + " ON taskmq_tasks" * isinstance(server, MariadbServer), location)


def test_an_empty_database_gets_the_newest_schema(server: Server, empty: str) -> None:
    schema = open_schema(server.url(empty))
    assert schema.status().found is None
    assert schema.up() == ["create schema 2"]
    assert schema.status().found == schema.status().needed == 2
    assert schema.up() == []


def test_retired_indexes_leave_the_tasks_and_keep_their_names(server: Server, empty: str) -> None:
    """A process of 3.0 does not start without the names."""
    schema, is_mysql = open_schema(server.url(empty)), isinstance(server, MariadbServer)
    schema.up()
    names = ("ix_taskmq_tasks_moment", "ix_taskmq_tasks_urgent")
    for name in names:
        server.execute(f"DROP INDEX {name}" + " ON taskmq_flows" * is_mysql, empty)
        server.execute(f"CREATE INDEX {name} ON taskmq_tasks (expires_at)", empty)
    assert schema.status().steps == schema.up() != []
    assert schema.status().steps == []
    indexes = (
        f"SELECT index_name AS name, table_name FROM information_schema.statistics WHERE table_schema='{empty}'"
        if is_mysql
        else f"SELECT indexname AS name, tablename FROM pg_indexes WHERE schemaname='{empty}'"
    )
    rows = server.execute(f"SELECT * FROM ({indexes}) indexes WHERE name IN {names}")
    assert sorted(rows) == [(name, "taskmq_flows" if is_mysql else "taskmq_schema") for name in names]


def test_store_opens_only_after_the_newest_tables_are_added(server: Server, empty: str) -> None:
    """The migration does not change the version, so older processes can restart."""
    schema = open_schema(server.url(empty))
    schema.up()
    server.execute(f"DROP TABLE {', '.join(ADDED_TABLES)}", empty)
    index = "ix_taskmq_history_died"
    server.execute(f"DROP INDEX {index}{' ON taskmq_history' if isinstance(server, MariadbServer) else ''}", empty)
    lacking = [*(f"add table {name}" for name in ADDED_TABLES), f"add index {index}"]
    with pytest.raises(RecoverableConfigError, match=f"lacks {', '.join(ADDED_TABLES)}: run taskmq migrate up"):
        open_store(server.url(empty))
    assert schema.status().steps == lacking
    assert schema.up() == lacking
    assert schema.status().found == 2
    assert schema.up() == []
    with closing(open_store(server.url(empty))) as store:
        enqueue(store, 3)
        assert len(work_off(store)) == 3


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
def test_added_tables_get_the_privileges_of_the_tasks(server: Server, empty: str) -> None:
    schema = open_schema(server.url(empty))
    schema.up()
    tables = (*ADDED_TABLES, "taskmq_calls", "taskmq_bookmarks", "taskmq_deleted_flows")
    writer, reader = f'"{empty} Writer"', f"{empty}_reader"
    server.execute(f"CREATE ROLE {writer}; CREATE ROLE {reader}")
    server.execute(f"GRANT ALL ON taskmq_tasks TO {writer}; GRANT SELECT ON taskmq_tasks TO {reader}", empty)
    server.execute(f"DROP TABLE {', '.join(tables)}", empty)
    schema.up()
    privileges = server.execute(
        "SELECT table_name, grantee, privilege_type FROM information_schema.table_privileges "
        f"WHERE table_schema='{empty}' AND table_name<>'taskmq_tasks' AND starts_with(grantee, '{empty}')"
    )
    expected = [(reader, "SELECT"), *((writer.strip('"'), name) for name in ("SELECT", "INSERT", "UPDATE", "DELETE"))]
    assert set(privileges) == {(table, *privilege) for table in tables for privilege in expected}

    # In a database of 1.2, the roles may have no privileges on taskmq_endings.
    server.execute(f"REVOKE ALL ON taskmq_endings FROM {writer}; DROP TABLE taskmq_calls", empty)
    schema.up()
    assert server.execute(f"SELECT has_table_privilege('{empty} Writer', 'taskmq_endings', 'INSERT')", empty) == [
        (True,)
    ]


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
def test_index_build_is_retried_after_a_deadlock(server: Server, empty: str) -> None:
    schema = open_schema(server.url(empty) + "%20-cdeadlock_timeout%3D10ms")
    schema.up()
    server.execute("DROP INDEX ix_taskmq_history_died", empty)
    options = f"-csearch_path={empty} -cdeadlock_timeout=1h"  # the migration detects the deadlock, and is aborted

    def is_waiting(statement: str) -> bool:
        waiting = "SELECT query FROM pg_stat_activity WHERE wait_event_type='Lock'"
        return any(query.startswith(statement) for (query,) in server.execute(waiting))

    with (
        psycopg.connect(server.dsn(), options=options, autocommit=True) as administrator,
        ThreadPoolExecutor() as threads,
        psycopg.connect(server.dsn(), options=options) as writer,
    ):
        writer.execute("LOCK taskmq_history IN ROW EXCLUSIVE MODE")
        migration = threads.submit(schema.up)
        until(lambda: is_waiting("CREATE INDEX"))
        analysis = threads.submit(administrator.execute, "ANALYZE taskmq_history")
        until(lambda: is_waiting("ANALYZE"))
        writer.commit()
        assert migration.result() == ["add index ix_taskmq_history_died"]
        analysis.result()
    assert schema.status().steps == []


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
def test_waiting_index_build_names_the_transaction_and_doctor_names_its_remains(
    server: Server, empty: str, caplog: pytest.LogCaptureFixture
) -> None:
    open_schema(server.url(empty)).up()
    server.execute("DROP INDEX ix_taskmq_history_died", empty)
    with psycopg.connect(server.dsn(), options=f"-csearch_path={empty}") as writer:
        writer.execute("LOCK taskmq_history IN ROW EXCLUSIVE MODE")
        with pytest.raises(TransportError):
            open_schema(server.url(empty) + "%20-cstatement_timeout%3D1s").up()
        assert f"waiting for an open transaction (pid {writer.info.backend_pid}, user postgres)" in caplog.text
    with closing(open_store(server.url(empty))) as store:
        (finding,) = [finding for finding in store.checkup() if finding.check == "index"]
        assert "ix_taskmq_history_died is invalid" in finding.text
        open_schema(server.url(empty)).up()
        assert "index" not in [finding.check for finding in store.checkup()]


def test_an_older_file_gets_the_newest_tables_when_it_is_opened(tmp_path: Path) -> None:
    """A SQLite file keeps its tasks and its schema's number, by which an older taskmq would refuse it."""
    file = tmp_path / "q.db"
    with closing(open_store(f"sqlite:///{file}")) as store:
        enqueue(store, 2)
    with closing(sqlite3.connect(file)) as user:
        for table in ADDED_TABLES:
            user.execute(f"DROP TABLE {table}")
    with closing(open_store(f"sqlite:///{file}")) as store, closing(sqlite3.connect(file)) as user:
        assert {name for (name,) in user.execute("SELECT name FROM sqlite_master")} >= set(ADDED_TABLES)
        assert user.execute("SELECT version FROM taskmq_schema").fetchall() == [(2,)]
        assert len(work_off(store)) == 2


COMMENTS = {
    "postgresql": (
        "SELECT relname, coalesce(attname, ''), description FROM pg_description JOIN pg_class c ON c.oid=objoid "
        "LEFT JOIN pg_attribute ON attrelid=objoid AND attnum=objsubid AND objsubid>0 "
        "WHERE classoid='pg_class'::regclass AND relnamespace='{place}'::regnamespace"
    ),
    "mariadb": (
        "SELECT table_name, '', table_comment FROM information_schema.tables WHERE table_schema='{place}' UNION ALL "
        "SELECT table_name, column_name, column_comment FROM information_schema.columns WHERE table_schema='{place}'"
    ),
}
FOREIGN = {
    "postgresql": "SELECT conname FROM pg_constraint WHERE contype='f' AND connamespace='{place}'::regnamespace",
    "mariadb": (
        "SELECT constraint_name FROM information_schema.table_constraints WHERE constraint_type='FOREIGN KEY' "
        "AND table_schema='{place}'"
    ),
}


def test_everything_is_commented(server: Server, empty: str) -> None:
    open_schema(server.url(empty)).up()
    engine = "mariadb" if isinstance(server, MariadbServer) else "postgresql"
    comments = {(table, column): text for table, column, text in server.execute(COMMENTS[engine].format(place=empty))}
    tables = read_script(Path(plan.__file__).parent, "postgresql" if engine == "postgresql" else "mysql", "")
    assert [name for name in tables if not name.endswith("_seq") and not comments[name, ""]] == []
    assert comments["taskmq_tasks", ""] == "unfinished tasks"
    assert comments["taskmq_queues", "namespace"] == "the app's namespace, or the server's environment id"
    assert server.execute(FOREIGN[engine].format(place=empty)) == []


def test_the_database_checks_the_priority(server: Server, old: str) -> None:
    for priority in (-1, 10):
        with pytest.raises((psycopg.Error, pymysql.Error), match="priority"):
            server.execute(f"UPDATE taskmq_tasks SET priority={priority}", old)


def test_tasks_from_older_schema_are_processed(server: Server, old: str) -> None:
    """None is lost, and their order is the old one."""
    with pytest.raises(RecoverableConfigError, match=f"lacks {LINE_INDEX}, {ORDER_INDEX}: run taskmq migrate up"):
        open_store(server.url(old))
    seqs = [seq for (seq,) in server.execute("SELECT seq FROM taskmq_tasks ORDER BY seq", old)]
    assert open_schema(server.url(old)).status().steps == STEPS
    assert open_schema(server.url(old)).up() == STEPS
    with closing(open_store(server.url(old))) as store:
        enqueue(store, 5)
        deliveries = claim(store, 100)
        assert [delivery.token for delivery in deliveries] == seqs[:100]
        assert all(acknowledge(store, deliveries))
        assert len(work_off(store)) == TASKS + 5 - len(deliveries)


def test_a_migrated_table_has_what_a_new_one_has(server: Server, old: str) -> None:
    open_schema(server.url(old)).up()
    with _place(server) as new:
        open_schema(server.url(new)).up()
        assert _shape(server, old) == _shape(server, new)


def _shape(server: Server, location: str) -> set[str]:
    columns = f"SELECT column_name FROM information_schema.columns WHERE table_schema='{location}'"
    indexes = (
        f"SELECT index_name FROM information_schema.statistics WHERE table_schema='{location}'"
        if isinstance(server, MariadbServer)
        else f"SELECT indexname FROM pg_indexes WHERE schemaname='{location}'"
    )
    of_tasks = " AND table_name='taskmq_tasks'"
    index_filter = of_tasks if isinstance(server, MariadbServer) else " AND tablename='taskmq_tasks'"
    return {row[0] for row in [*server.execute(columns + of_tasks), *server.execute(indexes + index_filter)]}


@pytest.mark.parametrize("index", [LINE_INDEX, ORDER_INDEX])
def test_interrupted_migration_continues(server: Server, old: str, index: str) -> None:
    def broken_plan(engine: str, collation: str = "") -> Plan:
        plan = store_plan(engine, collation)
        return replace(plan, indexes={**plan.indexes, index: ("SELECT no_such_thing",)})

    with pytest.raises((TransportError, ConfigError)):
        open_schema(server.url(old), broken_plan).up()
    assert open_schema(server.url(old)).up() == STEPS[STEPS.index(f"add index {index}") :]
    assert open_schema(server.url(old)).status().steps == []


def test_two_migrations_take_turns(server: Server, old: str) -> None:
    """The second one waits, in the way of no index that the first one builds, and finds nothing to do."""
    with ThreadPoolExecutor(2) as pool:
        done = list(pool.map(lambda _: open_schema(server.url(old)).up(), range(2)))
    assert sorted(done) == [[], STEPS]


def test_work_continues_while_an_index_is_built(server: Server, empty: str) -> None:
    open_schema(server.url(empty)).up()
    index = "ix_taskmq_tasks_aging_turn"
    _drop_index(server, empty, index)
    with closing(open_store(server.url(empty))) as store, ThreadPoolExecutor(1) as pool:
        ids, done_ids = [receipt.id for receipt in enqueue(store, TASKS)], []
        migration = pool.submit(open_schema(server.url(empty)).up)
        while not done_ids or not migration.done():
            ids += [receipt.id for receipt in enqueue(store, 10)]
            deliveries = claim(store)
            assert all(acknowledge(store, deliveries))
            done_ids += [delivery.id for delivery in deliveries]
        assert migration.result() == [f"add index {index}"]
        assert sorted([*done_ids, *work_off(store)]) == sorted(ids)


def test_migration_yields_to_active_transactions(
    side: FaultableServer, server: Server, old: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A change waits only briefly at a time for a table in use, and completes once the table is free."""
    with ThreadPoolExecutor(2) as pool, side.connect(old) as user:
        user.execute("SELECT count(*) FROM taskmq_tasks")
        migration = pool.submit(open_schema(server.url(old)).up)
        until(lambda: _waits(side, server), "the change does not wait")
        write = pool.submit(server.execute, "UPDATE taskmq_tasks SET replays=1", old)  # behind the waiting change
        write.result(30)
        until(lambda: "the migration is waiting for an open transaction (" in caplog.text)
        assert not migration.done()
        user.commit()
        assert migration.result(60) == STEPS


def _waits(side: FaultableServer, server: Server) -> bool:
    if isinstance(server, MariadbServer):
        return bool(
            server.execute(
                "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for table metadata%'"
            )
        )
    return side.has_lock_waiter()


def test_downgrade_reverts_migrations(server: Server, old: str) -> None:
    old_migrator = open_schema(server.url(old))
    old_migrator.up()
    old_migrator.down(0)
    assert old_migrator.status().found is None
    assert server.execute(f"SELECT table_name FROM information_schema.tables WHERE table_schema='{old}'") == []


def test_the_script_makes_the_same_schema(server: Server, empty: str) -> None:
    invocation = CliRunner().invoke(cli, ["migrate", "sql", "--url", server.url(empty)])
    assert invocation.exit_code == 0, invocation.output
    for statement in invocation.output.split(";\n"):
        if statement.strip():
            server.execute(statement, empty)
    with closing(open_store(server.url(empty))) as store:
        enqueue(store, 3)
        assert len(work_off(store)) == 3


def test_migrate_status_up_and_down_commands(server: Server, empty: str) -> None:

    def call(*arguments: str) -> tuple[int, str]:
        done = CliRunner().invoke(cli, ["migrate", *arguments, "--url", server.url(empty, pool="2")])
        return done.exit_code, done.output

    assert call("status") == (1, "current=000000 latest=000003 pending=3\n")
    assert call("up") == (0, "applied=3 current=000003\n")
    assert call("up") == (0, "applied=0 current=000003\n")
    server.execute("DROP TABLE taskmq_schedules", empty)
    assert call("status") == (1, "current=000003 latest=000003 pending=1\n")
    assert call("up") == (0, "applied=1 current=000003\n")
    assert call("status", "--json")[0] == 0
    assert call("down", "--to", "0")[0] == 2  # it deletes: not without --yes
    assert call("down", "--to", "0", "--yes") == (0, "undone=3 current=000000\n")
    assert call("up") == (0, "applied=3 current=000003\n")


def test_other_stores_are_not_migrated() -> None:
    invocation = CliRunner().invoke(cli, ["migrate", "up", "--url", "memory://"])
    assert invocation.exit_code == 2
    assert "needs no migration" in invocation.output
