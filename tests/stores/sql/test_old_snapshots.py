"""A PostgreSQL store notices an old snapshot, keeps the cost of a task low meanwhile, and hides no task afterwards."""

import os
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path
from types import SimpleNamespace

import psycopg
import pytest

from taskmq import Limit, TaskMQError
from taskmq._stores.base import Maintain
from taskmq._stores.registry import open_schema, open_store
from taskmq._stores.sql.postgresql import old_snapshots
from taskmq._stores.sql.postgresql.variants import Mode
from tests.stores.sql.bookmark_kit import use_mode
from tests.stores.sql.helpers import acknowledge, claim, enqueue, enqueue_all, message, work_off
from tests.support.pgbouncer import pgbouncer
from tests.support.sql_servers import PostgresServer, postgres_server, programs
from tests.support.waiting import until
from tests.system.torture.proxy import Proxy

PAGES = "SELECT sum(heap_blks_hit+heap_blks_read+idx_blks_hit+idx_blks_read) FROM pg_statio_user_tables"
UNDO_MIGRATION = (
    "DROP TABLE taskmq_bookmarks, taskmq_deleted_flows; ALTER TABLE taskmq_tasks DROP tx CASCADE; "
    "ALTER TABLE taskmq_flows DROP tx CASCADE; "
    "ALTER TABLE taskmq_limits DROP tx, ADD PRIMARY KEY (namespace, limit_key)"
)
SHAPES = {
    "plain": lambda number: {},
    "customers": lambda number: {"partition": f"customer-{number % 20}"},
    "limit keys": lambda number: {"limit": Limit(f"key-{number % 20}", 5)},
}


@pytest.fixture
def stack(monkeypatch):
    monkeypatch.setattr(old_snapshots, "CHECK_INTERVAL", 0)
    monkeypatch.setattr(old_snapshots, "MIN_SECONDS", 0)
    monkeypatch.setattr(old_snapshots, "MIN_AGE_AT_START", 500)
    monkeypatch.setattr(old_snapshots, "TRANSACTIONS_PER_CHECK", 40)
    with ExitStack() as stack:
        yield stack


def start_server(stack, **arguments):
    server = PostgresServer(**arguments)
    stack.callback(server.stop)
    return server


def connect(stack, url):
    return stack.enter_context(closing(open_store(url)))


def hold_snapshot(stack, server):
    connection = stack.enter_context(closing(psycopg.connect(server.dsn())))
    connection.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
    connection.execute("SELECT 1")
    return connection


def run_tasks(store, count, shape="plain"):
    """Run this many tasks, eight at a time, and return the mode in which the store ends."""
    for _ in range(count // 200):
        messages = [message(**SHAPES[shape](number)) for number in range(200)]
        enqueue_all(store, *messages)
        ids, claimed_ids = [task.id for task in messages], []
        while deliveries := claim(store, 8):
            claimed_ids += [delivery.id for delivery in deliveries]
            assert all(acknowledge(store, deliveries))
        assert (sorted(claimed_ids) if shape == "customers" else claimed_ids) == ids
    return store._engine._snapshots.mode


def count_pages(server, action):
    """Return the pages that a new store touches for an action. A session reports its statistics when it ends."""
    (before,) = server.execute(PAGES)[0]
    with closing(open_store(server.url())) as store:
        action(store)
    sessions = "SELECT 1 FROM pg_stat_activity WHERE application_name='taskmq'"
    until(lambda: not server.execute(sessions))
    return int(server.execute(PAGES)[0][0] - before)


@pytest.mark.parametrize("shape", SHAPES)
def test_cost_of_a_task_stays_low_while_a_snapshot_is_old(stack, shape):
    server = start_server(stack)
    open_schema(server.url()).up()

    def pages_for(count):
        return count_pages(server, lambda store: run_tasks(store, count, shape))

    pages_for(400)
    usual_pages = pages_for(1000)
    hold_snapshot(stack, server)
    pages_for(1000)
    early_pages = pages_for(1000)
    pages_for(3000)
    assert pages_for(1000) < min(2 * usual_pages, 1.1 * early_pages)


@pytest.mark.parametrize("shape", SHAPES)
def test_new_connection_does_not_read_the_dead_rows_that_an_old_snapshot_keeps(stack, shape):
    server = start_server(stack)
    server.execute("ALTER SYSTEM SET autovacuum=off")  # its pages would be counted too
    server.execute("SELECT pg_reload_conf()")
    open_schema(server.url()).up()
    hold_snapshot(stack, server)

    def connection_pages_after(task_count):
        count_pages(server, lambda store: run_tasks(store, task_count, shape))
        return count_pages(server, lambda store: store.get(["unknown"]))

    early_pages = connection_pages_after(200)
    assert connection_pages_after(2000) < 2 * early_pages


def test_bookmarks_and_rows_of_idle_keys_are_kept_only_while_a_snapshot_is_old(stack, tmp_path):
    pooler = pgbouncer()
    schema = pooler.server.place(str(tmp_path))
    store = connect(stack, pooler.url(schema, prepared="off"))
    reader = hold_snapshot(stack, pooler.server)
    assert run_tasks(store, 800, "limit keys") is run_tasks(store, 200, "customers") is Mode.VARIANTS
    tables = ("taskmq_bookmarks", "taskmq_deleted_flows", "taskmq_limits")
    assert all(pooler.server.execute(f"SELECT 1 FROM {table}", schema) for table in tables)
    assert len(pooler.server.execute("SELECT 1 FROM taskmq_limits", schema)) == 20
    assert store.limits() == store.busy_limits() == []
    reader.rollback()
    assert run_tasks(store, 400) is Mode.STAMPED
    store.maintain(Maintain())
    assert not any(pooler.server.execute(f"SELECT 1 FROM {table}", schema) for table in tables)


def test_deleting_tasks_leaves_no_row_of_their_idle_limit_key(stack, tmp_path):
    server = postgres_server()
    schema = server.place(str(tmp_path))
    store, task = use_mode(connect(stack, server.url(schema)), Mode.VARIANTS), message(limit=Limit("customer-7", 1))
    enqueue_all(store, task)
    acknowledge(store, claim(store, 1))
    assert server.execute("SELECT limit_key FROM taskmq_limits", schema) == [("customer-7",)]
    assert connect(stack, server.url(schema)).purge([task.id]) == 1
    assert server.execute("SELECT limit_key FROM taskmq_limits", schema) == []


def test_deleting_tasks_leaves_no_record_of_their_deleted_partition(stack, server, tmp_path):
    schema = server.place(str(tmp_path))
    store, task = use_mode(connect(stack, server.url(schema)), Mode.VARIANTS), message(partition="customer-7")
    enqueue_all(store, task)
    acknowledge(store, claim(store, 1))
    assert server.execute("SELECT code FROM taskmq_deleted_flows", schema) == [("customer-7",)]
    assert connect(stack, server.url(schema)).purge([task.id]) == 1
    assert server.execute("SELECT code FROM taskmq_deleted_flows", schema) == []


def test_maintenance_of_another_process_keeps_only_the_newest_rows_that_a_snapshot_needs(stack, server, tmp_path):
    schema = server.place(str(tmp_path))
    reader = hold_snapshot(stack, server)
    run_tasks(use_mode(connect(stack, server.url(schema)), Mode.VARIANTS), 400, "customers")
    queries = (
        "SELECT count(*), max(since) FROM taskmq_bookmarks GROUP BY kind, owner ORDER BY kind, owner",
        "SELECT count(*), max(since) FROM taskmq_deleted_flows GROUP BY code ORDER BY code",
    )

    def read_groups():
        return [row for query in queries for row in server.execute(query, schema)]

    groups = read_groups()
    assert min(count for count, _ in groups) > 1
    connect(stack, server.url(schema)).maintain(Maintain())
    assert read_groups() == [(1, newest) for _, newest in groups]
    reader.rollback()

    def is_empty_after_maintenance():  # autovacuum may have a snapshot too
        with closing(open_store(server.url(schema))) as store:
            store.maintain(Maintain())
        return not read_groups()

    until(is_empty_after_maintenance)


@pytest.mark.parametrize(("lag", "old_seconds"), [(10, []), (30, []), (40, list(range(31, 100)))])
def test_snapshot_is_old_only_after_thirty_seconds(monkeypatch, lag, old_seconds):
    monitor, modes = old_snapshots.SnapshotMonitor(), []
    monkeypatch.setattr(old_snapshots, "time", SimpleNamespace(monotonic=lambda: len(modes)))
    for second in range(100):
        monitor._choose_mode(next_id=1000 * second, age=1000 * min(second, lag))
        modes.append(monitor.mode)
    assert [second for second, mode in enumerate(modes) if mode is Mode.VARIANTS] == old_seconds


def test_producer_leaves_a_replica_that_it_has_reached_while_a_snapshot_was_old(stack):
    primary = start_server(stack)
    open_schema(primary.url()).up()
    replica = start_server(stack, follows=primary)
    primary_socket, replica_socket = (f"{server.folder}/.s.PGSQL.5432" for server in (primary, replica))
    proxy = stack.enter_context(closing(Proxy(primary_socket)))
    store = use_mode(connect(stack, f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres"), Mode.VARIANTS)
    enqueue(store)
    proxy.target = replica_socket
    proxy.cut()
    with pytest.raises(TaskMQError, match="read-only"):
        enqueue(store)
    proxy.target = primary_socket
    enqueue(store)
    assert len(claim(store)) == 2


def test_running_store_recovers_when_a_restore_has_removed_the_bookmarks(stack):
    server = start_server(stack)
    open_schema(server.url()).up()
    store = connect(stack, server.url())
    enqueue(store)
    server.execute(UNDO_MIGRATION)
    with pytest.raises(TaskMQError, match='"tx"'):
        claim(store)
    assert len(claim(store)) == 1


def test_snapshot_of_a_replica_is_noticed_and_a_failover_hides_no_task(stack):
    primary = start_server(stack)
    open_schema(primary.url()).up()
    replica = start_server(stack, follows=primary)
    for setting in ("hot_standby_feedback=on", "wal_receiver_status_interval=1"):
        replica.execute(f"ALTER SYSTEM SET {setting}")
    replica.execute("SELECT pg_reload_conf()")
    hold_snapshot(stack, replica)
    until(lambda: primary.execute("SELECT 1 FROM pg_stat_replication WHERE backend_xmin IS NOT NULL"))
    store = connect(stack, primary.url())
    assert run_tasks(store, 800) is Mode.VARIANTS
    ids = {receipt.id for receipt in enqueue(store, 50)}
    until(lambda: replica.execute("SELECT count(*) FROM taskmq_tasks") == [(50,)])
    primary.halt(crash=True)
    replica.execute("SELECT pg_promote()")
    assert set(work_off(use_mode(connect(stack, replica.url()), Mode.VARIANTS))) == ids


def test_slot_that_was_taken_before_the_migration_is_freed_on_a_lagging_logical_replica(stack):
    publisher, subscriber = start_server(stack), start_server(stack)
    publisher.execute("ALTER SYSTEM SET wal_level=logical")
    publisher.halt()
    publisher.start()
    for server in (publisher, subscriber):
        open_schema(server.url()).up()
        server.execute(UNDO_MIGRATION)
    publisher.execute("CREATE PUBLICATION limits FOR TABLE taskmq_limits")
    subscriber.execute(
        f"CREATE SUBSCRIPTION limits CONNECTION '{publisher.dsn()}' PUBLICATION limits "
        "WITH (enabled=false, copy_data=false)"
    )
    store, task = connect(stack, publisher.url()), message(limit=Limit("key", 1))
    enqueue_all(store, task)
    deliveries = claim(store, 1)
    for server in (publisher, subscriber):
        open_schema(server.url()).up()
    subscriber.execute("ALTER SUBSCRIPTION limits ENABLE")
    until(lambda: subscriber.execute("SELECT running FROM taskmq_limits") == [(1,)])
    acknowledge(store, deliveries)
    until(lambda: not subscriber.execute("SELECT 1 FROM taskmq_limits"))


def test_restore_on_a_server_with_lower_transaction_ids_hides_no_task(stack):
    source, target = start_server(stack), start_server(stack)
    open_schema(source.url()).up()
    store = use_mode(connect(stack, source.url()), Mode.VARIANTS)
    ids = set()
    for _ in range(100):
        ids |= {receipt.id for receipt in enqueue(store, 3)}
        deliveries = claim(store, 1)
        ids.remove(deliveries[0].id)
        acknowledge(store, deliveries)
    dump = subprocess.run([programs() / "pg_dump", source.dsn()], capture_output=True, check=True).stdout
    restore = [programs() / "psql", "--set=ON_ERROR_STOP=1", "--single-transaction", target.dsn()]
    subprocess.run(restore, input=dump, capture_output=True, check=True)
    assert target.execute("SELECT 1 FROM taskmq_tasks WHERE tx>txid_current()")
    restored_store, claimed_ids = use_mode(connect(stack, target.url()), Mode.VARIANTS), []
    while deliveries := claim(restored_store, 1):  # meanwhile, the server's ids pass those of the restored rows
        claimed_ids.append(deliveries[0].id)
        acknowledge(restored_store, deliveries)
    assert claimed_ids == sorted(ids)


def test_wraparound_of_transaction_ids_hides_no_task(stack):
    server, next_id = start_server(stack), 2**32 - 5000
    server.execute("VACUUM FREEZE")
    server.halt()
    commit_log = Path(server.folder, "data", "pg_xact", "0FFF")
    commit_log.write_bytes(bytes(32 * 8192))
    os.chown(commit_log, commit_log.parent.stat().st_uid, -1)
    server._run("pg_resetwal", f"--next-transaction-id={next_id}", f"--oldest-transaction-id={next_id}", "data")
    server.start()
    open_schema(server.url()).up()
    server.execute(f"DO $$BEGIN WHILE txid_current()<{2**32 - 150} LOOP COMMIT; END LOOP; END$$")
    hold_snapshot(stack, server)
    run_tasks(use_mode(connect(stack, server.url()), Mode.VARIANTS), 1000)
    ((first_id, last_id),) = server.execute("SELECT min(since), max(since) FROM taskmq_bookmarks")
    assert first_id < 2**32 < last_id


@pytest.mark.parametrize(
    "damage",
    [
        UNDO_MIGRATION,
        "DROP TABLE taskmq_deleted_flows",
        "DROP INDEX ix_taskmq_tasks_written",
        "ALTER TABLE taskmq_tasks DISABLE TRIGGER taskmq_stamp_update",
    ],
    ids=["no migration", "missing table", "interrupted migration", "disabled trigger"],
)
def test_store_works_without_bookmarks_and_doctor_says_so(stack, tmp_path, damage):
    server, schema = postgres_server(), f"without_bookmarks_{tmp_path.name[-1]}"
    server.execute(f"CREATE SCHEMA {schema}")
    stack.callback(server.execute, f"DROP SCHEMA {schema} CASCADE")
    open_schema(server.url(schema)).up()
    server.execute(damage, schema)
    store, reader = connect(stack, server.url(schema)), hold_snapshot(stack, server)
    assert run_tasks(store, 600) is Mode.UNSTAMPED
    reader.rollback()
    (finding,) = [finding for finding in store.checkup() if finding.check == "bookmarks"]
    if "TRIGGER" in damage:
        server.execute(finding.fix, schema)
    else:
        assert "taskmq migrate up" in finding.fix
        open_schema(server.url(schema)).up()
    assert [finding for finding in store.checkup() if finding.check == "bookmarks"] == []
