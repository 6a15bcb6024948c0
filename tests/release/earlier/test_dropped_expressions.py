"""The last release accepts a PostgreSQL database whose table of tasks has lost the expressions that nothing needs."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from taskmq._stores.registry import open_schema
from tests.release.earlier.upgrade import ROLLING_RELEASES, STORES, TIMEOUT, Upgrade, extract
from tests.support.waiting import until

STEP = "redefine taskmq_tasks.dispatch_at as a plain column"
EXPRESSIONS = """
SELECT conname FROM pg_constraint WHERE conrelid='taskmq_tasks'::regclass AND contype='c'
UNION ALL SELECT attname FROM pg_attribute WHERE attrelid='taskmq_tasks'::regclass AND attgenerated<>'' ORDER BY 1
"""
KEPT_EXPRESSIONS = ["ck_taskmq_tasks_priority", "s1", "s2"]
TABLE_FILE = "SELECT pg_relation_filenode('taskmq_tasks')"


def read_values(url, query):
    with psycopg.connect(url) as connection:
        return [value for (value,) in connection.execute(query)]


def test_migration_rewrites_no_table_and_the_last_release_keeps_running(tmp_path):
    release_folder = tmp_path / "release"
    release_folder.mkdir()
    try:
        extract(ROLLING_RELEASES[-1], release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    url = STORES["postgresql"](tmp_path)
    upgrade = Upgrade(url, release_folder, tmp_path)
    upgrade.old.migrate()
    table_file = read_values(url, TABLE_FILE)
    assert STEP in open_schema(url).status().steps
    with upgrade.old.worker(), ThreadPoolExecutor(1) as pool:
        producer = pool.submit(upgrade.enqueue, upgrade.old)
        until(upgrade.calls, "the old worker runs no task", TIMEOUT)
        upgrade.new.migrate()
        producer.result()
        upgrade.enqueue(upgrade.new)
        assert "pending=0" in upgrade.old.run("taskmq", "migrate", "status", "--database", url)
        upgrade.old.migrate()  # as in a rollback
        upgrade.enqueue(upgrade.old)
        upgrade.wait_for_all_tasks()
    upgrade.check_calls()
    assert (read_values(url, EXPRESSIONS), read_values(url, TABLE_FILE)) == (KEPT_EXPRESSIONS, table_file)
    assert open_schema(url).status().steps == []


def test_new_database_has_only_the_needed_expressions(tmp_path):
    url = STORES["postgresql"](tmp_path)
    open_schema(url).up()
    assert read_values(url, EXPRESSIONS) == KEPT_EXPRESSIONS
