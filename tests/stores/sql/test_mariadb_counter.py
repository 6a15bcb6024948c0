"""The task counter of MySQL and MariaDB, and its repair after version 1.4.0 has damaged it."""

import os
import subprocess
import sys
from collections import defaultdict
from contextlib import closing

import pymysql
import pytest
from click.testing import CliRunner

from taskmq import App, ConfigError, TaskState
from taskmq._model.ids import workflow_of
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.common.unopened_steps import UnopenedSteps
from taskmq._stores.registry import open_schema
from taskmq._stores.sql.id_ranges import SPARE_IDS
from taskmq._stores.sql.mysql import counter_repair
from taskmq._stores.sql.operations import workflows
from taskmq.cli.main import cli
from taskmq.outcome import Ack
from tests.release.earlier.upgrade import extract
from tests.support.mariadb_server import mariadb_server

DAMAGING_PROGRAM = """
import sys
from taskmq import App, Dead, Limit
from taskmq.transport.base import Maintain

def open_app():
    app = App(sys.argv[1])

    @app.task(name="ship")
    def ship(order, number):
        raise Dead("out of stock")

    return app, ship

def enqueue(ship, numbers):
    for number in numbers:
        ship.using(ordered_by="plain").enqueue("plain", number)
        ship.using(ordered_by="aging", queue="aging").enqueue("aging", number)
        ship.using(ordered_by="limited", limit=Limit("crm", 1)).enqueue("limited", number)
        ship.using(partition="cask", ordered_by="cask/1").enqueue("cask/1", number)

app, ship = open_app()
app.queue("aging").configure(order="aging")
app.queue("held").configure(on_dead="hold")
app.limit("crm").pause()
enqueue(ship, [0, 1])
app.store.maintain(Maintain())
app.partition("default", "acme").configure(weight=2)
app.close()

app, ship = open_app()
for number in range(2):
    ship.using(ordered_by="held", queue="held").enqueue("held", number)
with app.worker(queues=["held"]) as worker:
    assert worker.drain(30)
app.partition("default", "bolt").pause()
enqueue(ship, [2, 3])
app.close()
"""
ORDERS = {
    "plain": {},
    "aging": {"queue": "aging"},
    "limited": {},
    "cask/1": {"partition": "cask"},
    "held": {"queue": "held"},
}
TABLES = "taskmq_tasks, taskmq_flows, taskmq_history, taskmq_queues"


@pytest.fixture(scope="module")
def run_release(tmp_path_factory):
    """Return a function that runs a program with version 1.4.0."""
    folder = tmp_path_factory.mktemp("release")
    try:
        extract("1.4", folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    environment = os.environ | {"PYTHONPATH": str(folder)}
    return lambda program, url: subprocess.run(
        [sys.executable, "-c", program, url], cwd=folder, env=environment, check=True, timeout=120
    )


@pytest.fixture
def database(tmp_path):
    return mariadb_server().place(str(tmp_path))


@pytest.fixture
def url(database):
    return mariadb_server().url(database)


@pytest.fixture
def damaged_url(url, run_release):
    run_release(DAMAGING_PROGRAM, url)
    return url


def checksums(database):
    server = mariadb_server()
    return server.execute(f"CHECKSUM TABLE {TABLES}", database), server.execute(
        "SHOW CREATE TABLE taskmq_seqs", database
    )


def check_repaired(url):
    """Check that every order accepts a task and runs in sequence, and that the plan and the pause remain."""
    assert open_schema(url).status().steps == []
    runs = defaultdict(list)
    with App(url) as app:
        ship = app.task(name="ship")(lambda order, number: runs[order].append(number))
        for order, options in ORDERS.items():
            assert ship.using(ordered_by=order, **options).enqueue(order, 4).info().seq < 1000
        ship.using(partition="dorm", ordered_by="dorm/1").enqueue("dorm/1", 0)
        app.limit("crm").resume()
        app.partition("held", "!held").release()
        with app.worker(queues=["default", "aging", "held"]) as worker:
            assert worker.drain(30)
        assert runs == {order: [0, 1, 2, 3, 4] for order in ORDERS} | {"held": [0, 1, 4], "dorm/1": [0]}
        assert app.partition("default", "acme").info().weight == 2
        assert app.partition("default", "bolt").info().paused
        assert not [finding for finding in app.doctor() if "counter" in finding.text]


def test_plan_of_an_idle_customer_leaves_the_counter_alone(url, run_release):
    with App(url) as app:
        app.ref("ship").enqueue()
        app.partition("default", "acme").configure(weight=2)
        app.partition("default", "bolt").pause()
    run_release("import sys, taskmq; taskmq.App(sys.argv[1]).store.stats()", url)
    with App(url) as app:
        handle = app.ref("ship", partition="cask", ordered_by="cask/1").enqueue()
        assert handle.info().seq < 10


def test_spare_id_of_an_earlier_version_is_no_damage(url, database):
    with App(url) as app:
        app.ref("ship").enqueue()
        app.partition("default", "acme").configure(weight=2)
    mariadb_server().execute(f"UPDATE taskmq_flows SET flow_id={SPARE_IDS + 1}", database)
    healthy_checksums = checksums(database)
    assert open_schema(url).up() == []
    with App(url) as app:
        assert app.partition("default", "acme").info().weight == 2
        assert checksums(database) == healthy_checksums
        assert app.ref("ship").enqueue().info().seq < 10


def test_damage_is_reported_until_migrate_up_repairs_it(damaged_url, run_release, caplog):
    with App(damaged_url) as app:
        (finding,) = [finding for finding in app.doctor() if "counter" in finding.text]
        assert (finding.level, "taskmq migrate up" in finding.fix) == ("error", True)
        assert "taskmq migrate up" in caplog.text
        with pytest.raises(ConfigError, match="taskmq migrate up"):
            app.ref("ship", queue="new", partition="dorm", ordered_by="dorm/1").enqueue("dorm/1", 0)
    assert CliRunner().invoke(cli, ["migrate", "up", "--database", damaged_url]).exit_code == 0
    assert "repairing the task counter" in caplog.text
    run_release("import sys, taskmq; taskmq.App(sys.argv[1]).store.stats()", damaged_url)
    check_repaired(damaged_url)


def test_interrupted_repair_can_be_repeated(damaged_url, monkeypatch):
    """Interrupt the repair before each of its writes in turn."""
    monkeypatch.setattr(counter_repair, "PAGE", 7)
    execute, remaining_writes = pymysql.cursors.Cursor.execute, [0]

    def execute_or_interrupt(cursor, query, *arguments):
        if query.startswith(("UPDATE", "DELETE", "COMMIT", "ALTER")):
            remaining_writes[0] -= 1
            if remaining_writes[0] == 0:
                raise KeyboardInterrupt
        return execute(cursor, query, *arguments)

    monkeypatch.setattr(pymysql.cursors.Cursor, "execute", execute_or_interrupt)
    interruptions = 0
    while open_schema(damaged_url).status().steps:
        remaining_writes[0] = interruptions + 1
        try:
            open_schema(damaged_url).up()
        except KeyboardInterrupt:
            interruptions += 1
    assert interruptions >= 8
    monkeypatch.undo()
    check_repaired(damaged_url)


def test_repair_changes_nothing_during_a_lease_or_an_open_transaction(damaged_url, database, monkeypatch):
    server = mariadb_server()
    with App(damaged_url) as app:
        (delivery,) = app.store.claim(Claim(queues=["aging"], limit=1, worker="w7", lease=10**9)).deliveries
        assert app.handle(delivery.id).state() is TaskState.RUNNING
    damaged_checksums = checksums(database)
    with pytest.raises(ConfigError, match="not safe while worker w7 runs: stop all workers"):
        open_schema(damaged_url).up()
    assert checksums(database) == damaged_checksums
    server.execute("UPDATE taskmq_tasks SET due_at=0 WHERE state=2", database)
    monkeypatch.setattr(counter_repair, "LOCK_TIMEOUT", 1)
    with closing(pymysql.connect(unix_socket=str(server.socket), user="root", database=database)) as connection:
        connection.cursor().execute("SELECT * FROM taskmq_tasks LIMIT 1 FOR UPDATE")
        with pytest.raises(ConfigError, match="another transaction"):
            open_schema(damaged_url).up()
    assert open_schema(damaged_url).up() == ["repair the task counter"]


def test_order_still_waits_for_unopened_steps_after_the_repair(url, database, monkeypatch):
    monkeypatch.setattr(workflows, "MAX_OPENED_STEPS", 2)
    monkeypatch.setattr(UnopenedSteps, "_open_next", lambda self: self.workflows.clear())
    mariadb_server().execute(f"ALTER TABLE taskmq_seqs AUTO_INCREMENT={SPARE_IDS + 2}", database)
    with App(url) as app:
        ship = app.task(name="ship")(lambda: None)
        dependency = ship.using(queue="first").step()
        queues = ["other"] * 9 + ["default"]
        app.start([ship.using(after=dependency, queue=queue, ordered_by="7").step() for queue in queues])
        (delivery,) = app.store.claim(Claim(queues=["first"], limit=1, worker="w")).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, Ack())]))
    assert mariadb_server().execute("SELECT 1 FROM taskmq_stages WHERE min_seq IS NOT NULL", database)
    assert open_schema(url).up() == ["repair the task counter"]
    with App(url) as app:
        app.ref("ship", ordered_by="7").enqueue()
        claim = Claim(queues=["default"], limit=10, worker="w")
        # The first claim may only open the step.
        step, *_ = app.store.claim(claim).deliveries or app.store.claim(claim).deliveries
        assert workflow_of(step.id) == workflow_of(delivery.id)


def test_user_without_lock_tables_changes_nothing(damaged_url, database):
    server = mariadb_server()
    server.execute("CREATE USER IF NOT EXISTS migrator@localhost")
    server.execute(f"GRANT SELECT, INSERT, UPDATE, DELETE, CREATE, ALTER, INDEX ON {database}.* TO migrator@localhost")
    server.execute("ALTER TABLE taskmq_stages DROP COLUMN max_seq", database)
    schema = open_schema(server.url(database, user="migrator"))
    pending_steps = schema.status().steps
    with pytest.raises(ConfigError, match="needs the privilege LOCK TABLES"):
        schema.up()
    assert schema.status().steps == pending_steps
    server.execute(f"GRANT LOCK TABLES ON {database}.* TO migrator@localhost")
    assert schema.up() == pending_steps
