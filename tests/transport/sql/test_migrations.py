"""Schema migrations, starting from a populated schema that exists only in the tests (earlier_schema.py)."""

from __future__ import annotations

import itertools
import sqlite3
import threading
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

from taskmq.cli.main import cli
from taskmq.errors import ConfigError, TransportError
from taskmq.transport.connections.reconnect import RecoverableConfigError
from taskmq.transport.registry import open_schema, open_store
from taskmq.transport.sql.constants import ADDED_TABLES
from taskmq.transport.sql.schema.tables import ENGINES, metadata
from tests.sizes import extended
from tests.support.mariadb_server import MariadbServer
from tests.support.sql_fill import Server
from tests.support.waiting import until
from tests.transport.sql.earlier_schema import FIRST, MARIADB, POSTGRESQL, EarlierWorker, make_earlier
from tests.transport.sql.helpers import acknowledge, claim, publish, work_off
from tests.transport.sql.online_migration import migrator, run
from tests.transport.sql.server_faults import FaultableServer, shared_server

pytestmark = extended

TASKS = 1500
"""More than are filled in at a time."""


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
    """Schema 1, which knew no priorities, with tasks in it."""
    make_earlier(server, empty, TASKS)
    return empty


def test_an_empty_database_gets_the_newest_schema(server: Server, empty: str) -> None:
    schema = open_schema(server.url(empty))
    assert schema.status().found is None
    assert schema.up() == ["create schema 2"]
    assert schema.status().found == schema.status().needed == 2
    assert schema.up() == []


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
        publish(store, 3)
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
        publish(store, 2)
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
    dialect_name = "postgresql" if engine == "postgresql" else "mysql"
    tables = [table for table in metadata.tables.values() if dialect_name in table.info.get("engines", ENGINES)]
    meant = {(table.name, ""): table.comment for table in tables}
    meant |= {
        (table.name, column.name): column.comment for table in tables for column in table.columns if column.comment
    }
    assert None not in meant.values()
    assert {at: comments.get(at) for at in meant} == meant
    assert server.execute(FOREIGN[engine].format(place=empty)) == []


def test_the_database_checks_the_priority(server: Server, empty: str) -> None:
    """Rows that other programs write are covered too, in both new and migrated schemas."""
    make_earlier(server, empty, 1)
    migrator(server, empty).up()
    with _place(server) as new:
        open_schema(server.url(new)).up()
        with closing(open_store(server.url(new))) as store:
            publish(store)
        for location, priority in itertools.product((empty, new), (-1, 10)):
            with pytest.raises((psycopg.errors.CheckViolation, pymysql.OperationalError), match="priority"):
                server.execute(f"UPDATE taskmq_tasks SET priority={priority}", location)


@pytest.mark.parametrize("side", ["postgresql", "mariadb"], indirect=True)
def _steps(server: Server) -> list[str]:
    """What the older schema lacks: priorities, and the indexes without a number that go by them."""
    indexes = ["urgent", "moment", "due_line"] if isinstance(server, MariadbServer) else ["urgent", "due_line"]
    return ["2: priorities", *(f"add index ix_taskmq_tasks_{name}" for name in ["aging_turn", *indexes])]


def test_tasks_from_older_schema_are_processed(server: Server, old: str) -> None:
    """They have priority 0 and are dispatched when they fall due; none is lost, and their order is the old one."""
    with pytest.raises(ConfigError, match="run taskmq migrate up"):
        open_store(server.url(old))
    assert migrator(server, old).status().steps == _steps(server)
    assert migrator(server, old).up() == _steps(server)
    as_before = "SELECT count(*) FROM taskmq_tasks WHERE priority=0 AND dispatch_at=available_at AND version=''"
    assert server.execute(as_before, old) == [(TASKS,)]
    with closing(open_store(server.url(old))) as store:
        publish(store, 5)
        deliveries = claim(store, 100)
        assert [delivery.token for delivery in deliveries] == list(range(FIRST + 1, FIRST + 101))
        assert all(acknowledge(store, deliveries))
        assert len(work_off(store)) == TASKS + 5 - len(deliveries)


def test_a_migrated_table_has_what_a_new_one_has(server: Server, old: str) -> None:
    migrator(server, old).up()
    with _place(server) as new:
        open_schema(server.url(new)).up()
        assert _shape(server, old) - {"ix_taskmq_tasks_first"} == _shape(server, new)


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


def test_a_step_that_was_interrupted_is_done_again(server: Server, old: str) -> None:
    step = MARIADB if isinstance(server, MariadbServer) else POSTGRESQL
    for broken in (
        replace(step, statements=(*step.statements, "SELECT no_such_thing")),
        replace(step, alone=(step.alone[0], "SELECT no_such_thing")),
        replace(step, alone=(*step.alone, "SELECT no_such_thing")),
    ):
        with pytest.raises((TransportError, ConfigError)):
            migrator(server, old, broken).up()
        assert migrator(server, old).status().found == 1
    migrator(server, old).up()
    assert migrator(server, old).status().found == 2


def test_two_migrations_take_turns(server: Server, old: str) -> None:
    """The second one waits, in the way of no index that the first one builds, and finds nothing to do."""
    with ThreadPoolExecutor(2) as pool:
        done = list(pool.map(lambda _: migrator(server, old).up(), range(2)))
    assert sorted(done) == [[], _steps(server)]


def test_work_continues_while_a_table_changes(server: Server, empty: str) -> None:
    """Old workers enqueue and claim during the migration, and then alongside a new worker.

    Each task runs once, and the new version's urgent tasks come first. To try a million tasks, run ``python -m
    tests.transport.sql.online_migration``.
    """
    seen = run(server, empty, 5000)
    assert seen.calls > 0
    assert seen.longest < 4.0, "1 s at most for a lock, and what a machine adds that is busy with other tests"
    assert seen.urgent == [9] * 5
    done = [*seen.old, *seen.new]
    assert len(done) == len(set(done))
    remaining_seqs = {seq for (seq,) in server.execute("SELECT seq FROM taskmq_tasks", empty)}
    assert set(range(FIRST + 1, FIRST + 5001)) <= remaining_seqs | set(done), "tasks that are gone"


def test_migration_yields_to_active_transactions(
    side: FaultableServer, server: Server, old: str, caplog: pytest.LogCaptureFixture
) -> None:
    """A change waits at most a second at a time for a table in use, and completes once the table is free."""
    worker = EarlierWorker(server, old)
    with closing(worker.connection):
        with side.connect(old) as user:
            user.execute("SELECT count(*) FROM taskmq_tasks")
            thread = threading.Thread(target=migrator(server, old).up)
            thread.start()
            until(lambda: _waits(side, server), "the change does not wait")
            worker.publish()  # behind the waiting change
            assert worker.longest < 4.0, "as above"
            until(lambda: "the migration is waiting for an open transaction (" in caplog.text)
            user.commit()
        thread.join(60)
    assert migrator(server, old).status().found == 2


def _waits(side: FaultableServer, server: Server) -> bool:
    if isinstance(server, MariadbServer):
        return bool(
            server.execute(
                "SELECT 1 FROM information_schema.processlist WHERE state LIKE 'Waiting for table metadata%'"
            )
        )
    return side.has_lock_waiter()


def test_downgrade_reverts_migrations(server: Server, old: str) -> None:
    old_migrator = migrator(server, old)
    old_migrator.up()
    old_migrator.down(1)
    assert old_migrator.status().found == 1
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
        publish(store, 3)
        assert len(work_off(store)) == 3


def test_the_script_of_a_step_says_how_to_run_it(server: Server, old: str) -> None:
    script = migrator(server, old).sql(1)
    assert "-- 2: priorities" in script
    assert script[-1] == "UPDATE taskmq_schema SET version=2"
    before = {script[index + 1].split()[0]: line for index, line in enumerate(script[:-1]) if line.startswith("-- ")}
    assert "a few thousand rows at a time" in before["UPDATE"]
    assert any("outside of a transaction" in line for line in script)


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
