"""``migrate up`` repairs a database that was restored in part, or names the objects that only a backup has."""

from contextlib import closing

import pytest

from taskmq._server.database import migrations
from taskmq._stores.registry import open_store
from taskmq._stores.sql.database import Database
from taskmq._stores.sql.postgresql.variants import Mode
from taskmq.errors import ConfigError
from tests.stores.sql.bookmark_kit import use_mode
from tests.stores.sql.helpers import claim, enqueue, enqueue_all, message, work_off
from tests.unit.server.databases import KINDS, database

DERIVED_OBJECTS = {
    "sqlite": "SELECT 'DROP INDEX ' || name, sql FROM sqlite_master WHERE type='index' AND sql IS NOT NULL",
    "postgresql": """
SELECT coalesce('ALTER TABLE ' || tablename || ' DROP CONSTRAINT ' || conname, 'DROP INDEX ' || indexname), indexdef
FROM pg_indexes LEFT JOIN pg_constraint ON conindid=to_regclass(indexname) WHERE schemaname=current_schema()
UNION ALL SELECT 'DROP TRIGGER ' || tgname || ' ON ' || tgrelid::regclass, pg_get_triggerdef(oid) || tgenabled::text
FROM pg_trigger WHERE pg_table_is_visible(tgrelid)""",
    "mariadb": """
SELECT concat('DROP INDEX `', index_name, '` ON ', table_name),
  group_concat(column_name, non_unique ORDER BY seq_in_index)
FROM information_schema.statistics WHERE table_schema=DATABASE()
  AND (index_name<>'PRIMARY' OR table_name NOT IN ('taskmq_queues', 'taskmq_handlers', 'taskmq_seqs'))
GROUP BY table_name, index_name""",
}
"""Queries for each key, index and trigger that can be dropped: the statement that drops it, and its definition."""


@pytest.fixture
def url(kind, tmp_path):
    url = database(kind, tmp_path)
    migrations.up(url)
    return url


def execute(url, *statements):
    with closing(Database(url)) as sql_database, sql_database.write() as connection:
        for statement in statements:
            result = connection.exec_driver_sql(statement)
        return dict(result.all()) if result.returns_rows else None


@pytest.mark.parametrize("kind", KINDS)
def test_every_key_index_and_trigger_is_created_again(kind, url):
    with closing(open_store(url)) as store:
        enqueue(store, 3)
    definitions = execute(url, DERIVED_OBJECTS[kind])
    execute(url, *definitions)
    assert migrations.up(url) == 1
    assert execute(url, DERIVED_OBJECTS[kind]) == definitions
    with closing(open_store(url)) as store:
        assert len(work_off(store)) == 3


@pytest.mark.parametrize("kind", ["postgresql"])
def test_each_object_of_the_bookmarks_is_checked(kind, url):
    definitions = execute(url, DERIVED_OBJECTS[kind])
    names = ("TRIGGER", "taskmq_limits", "flows_code", "bookmarks", "deleted_flows")
    for damage in (
        *(statement for statement in definitions if any(name in statement for name in names)),
        *(f"ALTER TABLE taskmq_{table} DROP tx CASCADE" for table in ("tasks", "flows", "limits")),
        "DROP FUNCTION taskmq_stamp CASCADE",
    ):
        execute(url, damage)
        assert migrations.up(url) == 1, damage
        assert execute(url, DERIVED_OBJECTS[kind]) == definitions, damage


@pytest.mark.parametrize("kind", ["postgresql"])
def test_bookmarks_from_before_the_restore_hide_no_task(url):
    with closing(use_mode(open_store(url), Mode.VARIANTS)) as store:
        enqueue_all(store, message(partition="customer"))
        work_off(store)
    execute(url, "ALTER TABLE taskmq_tasks DROP tx CASCADE", "ALTER TABLE taskmq_flows DROP tx CASCADE")
    with closing(open_store(url)) as store:
        enqueue_all(store, message(partition="customer"))
    migrations.up(url)
    with closing(use_mode(open_store(url), Mode.VARIANTS)) as store:
        enqueue_all(store, message(partition="customer"))
        assert execute(url, "SELECT code, count(*) FROM taskmq_flows GROUP BY code") == {"customer": 1}
        assert len(claim(store)) == 2


@pytest.mark.parametrize("kind", KINDS)
def test_error_names_each_missing_object_that_had_data(kind, url):
    execute(url, "DROP TABLE taskmq_tokens")
    with pytest.raises(ConfigError, match="lacks taskmq_tokens, whose"):
        migrations.up(url)
    execute(url, "DROP TABLE taskmq_counts", "ALTER TABLE taskmq_tasks DROP COLUMN progress")
    with pytest.raises(ConfigError, match=r"lacks taskmq_counts, taskmq_tasks\.progress, whose"):
        migrations.up(url)
    if kind == "postgresql":
        execute(url, "DROP SEQUENCE taskmq_seq, taskmq_queues_queue_id_seq CASCADE")
        with pytest.raises(ConfigError, match=r"lacks taskmq_seq, .*taskmq_queues_queue_id_seq"):
            migrations.up(url)
