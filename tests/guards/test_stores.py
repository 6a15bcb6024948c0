"""Programs that depend on an inbox, on Alembic, or on the replicas of a Redis Cluster."""

from contextlib import closing

import pytest
import sqlalchemy
from alembic.autogenerate import produce_migrations
from alembic.migration import MigrationContext

from taskmq import App, OutcomeUnknown, TaskMQError
from tests.support.alembic_plugin import load_alembic_plugin
from tests.support.inbox import Sender
from tests.support.redis_cluster import RedisCluster, wait_until


def test_call_by_name_does_not_pass_the_row_of_a_handler_that_only_workers_have(tmp_path, monkeypatch):
    monkeypatch.setattr("taskmq._app.inbox.earlier_rows.MAX_WAIT", 0.05)
    events = []
    with (
        closing(Sender("sqlite", tmp_path)) as trigger,
        App(trigger.url, inbox=trigger.name) as web,
        App(trigger.url, inbox=trigger.name) as shop,
    ):
        for name in ("pack", "ship"):
            shop.task(name=name, ordered_by="parcel-7")(lambda event: events.append(event))
        ship = web.ref("ship", ordered_by="parcel-7")
        trigger.insert("pack", ["packed"])
        with pytest.raises(TaskMQError, match="row 1"):
            ship.enqueue("shipped")
        monkeypatch.undo()
        with shop.worker(concurrency=1) as worker:
            wait_until(lambda: not trigger.errors(), "the row is not converted")
            ship.enqueue("shipped")
            assert worker.drain(60)
    assert events == ["packed", "shipped"]


def test_alembic_creates_a_declared_table_with_taskmqs_prefix_and_drops_an_obsolete_one():
    load_alembic_plugin()
    metadata = sqlalchemy.MetaData()
    sqlalchemy.Table("taskmq_inbox", metadata, sqlalchemy.Column("id", sqlalchemy.Integer, primary_key=True))
    with sqlalchemy.create_engine("sqlite://", poolclass=sqlalchemy.NullPool).begin() as connection:
        connection.exec_driver_sql("CREATE TABLE old_carts (id int)")
        operations = produce_migrations(MigrationContext.configure(connection), metadata).upgrade_ops.ops
    changes = {operation.table_name: type(operation).__name__ for operation in operations}
    assert changes == {"taskmq_inbox": "CreateTableOp", "old_carts": "DropTableOp"}


def start_cluster(*options):
    cluster = RedisCluster(1, 1, None, "--repl-diskless-sync-delay", "0", *options)
    master = cluster.nodes[0]
    wait_until(lambda: master.info("replication")["slave0"]["state"] == "online", "the replica does not follow")
    return cluster


def assert_unconfirmed(url):
    with App(url) as app, pytest.MonkeyPatch.context() as patch:
        patch.setattr("taskmq._stores.redis.client.cluster.RETRY_TIMEOUT", 0.1)
        with pytest.raises(OutcomeUnknown, match=r"(?i)wait"):
            app.ref("pay").enqueue(7)


def test_user_who_may_not_wait_for_replicas_enqueues_nothing_unconfirmed():
    cluster = start_cluster()
    try:
        with App(cluster.url()) as app:
            app.ref("pay").enqueue(6)
        cluster.nodes[0].client.execute_command("ACL", "SETUSER", "default", "-wait")
        assert_unconfirmed(cluster.url())
    finally:
        cluster.stop()


def test_server_without_wait_accepts_tasks_only_without_min_replicas(caplog):
    cluster = start_cluster("--rename-command", "WAIT", "")
    try:
        with App(cluster.url()) as app:
            handles = [app.ref("pay").enqueue(number) for number in range(3)]
            assert [handle.info().args for handle in handles] == [[0], [1], [2]]
        assert sum("does not know the command WAIT" in message for message in caplog.messages) == 1
        assert_unconfirmed(cluster.url(min_replicas=1))
    finally:
        cluster.stop()
