"""Every documented way to upgrade a database leaves its tables complete and its tasks intact."""

import os
import subprocess
import sys
from functools import partial

import psycopg
import pytest

import taskmq.alembic
from taskmq import App
from taskmq._server.database import migrations
from taskmq._stores.registry import open_schema
from tests.release.earlier import recordings
from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.draining import drain_and_check, set_clock
from tests.release.earlier.upgrade import ROOT, extract
from tests.support.databases import Database
from tests.unit.server.commands import run

RELEASE = "1.5"
"""The last release that lacks some of the tables."""
EXPRESSIONS = """
SELECT conname FROM pg_constraint WHERE conrelid='taskmq_tasks'::regclass AND contype='c'
UNION ALL SELECT attname FROM pg_attribute WHERE attrelid='taskmq_tasks'::regclass AND attgenerated<>'' ORDER BY 1
"""
KEPT_EXPRESSIONS = ["ck_taskmq_tasks_priority", "s1", "s2"]
TABLE_FILE = "SELECT pg_relation_filenode('taskmq_tasks')"
DJANGO_SETTINGS = """
import pymysql
pymysql.version_info = (2, 2, 1, "final", 0)
pymysql.install_as_MySQLdb()
SECRET_KEY, INSTALLED_APPS = "x", ["taskmq.django"]
TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}
"""


def run_command(folder, *arguments):
    exit_code, output, errors = run(folder, *arguments)
    assert exit_code == 0, errors
    return output


def command(database, folder):
    with App(database.url) as app:
        fixes = " ".join(finding.fix for finding in app.doctor())
    assert "migrate up" in fixes
    assert "delete" not in fixes
    run_command(folder, "migrate", "up", "--database", database.url)


def printed_script(database, folder):
    script = run_command(folder, "migrate", "sql", "--upgrade", "--database", database.url)
    database.run_script(";\n".join(migrations.pending_statements(database.url)[:4]) + ";")  # an interrupted run
    remaining_script = run_command(folder, "migrate", "sql", "--upgrade", "--database", database.url)
    assert script.endswith(remaining_script)
    database.run_script(remaining_script)


def alembic(database, folder):
    database.migrate(taskmq.alembic.upgrade)


def django(database, folder):
    def manage(*arguments):
        variables = os.environ | {"DJANGO_SETTINGS_MODULE": "settings"}
        return subprocess.run(
            [sys.executable, "-m", "django", *arguments], cwd=folder, env=variables, capture_output=True, text=True
        )

    (folder / "settings.py").write_text(f"{DJANGO_SETTINGS}\nDATABASES = {{'default': {database.django_settings}}}")
    assert "taskmq.W002" in manage("check", "--database", "default").stderr
    assert manage("migrate").returncode == 0
    assert "taskmq.W002" not in manage("check", "--database", "default").stderr
    open_schema(database.url, partial(migrations.server_plan, None)).down(0)  # Django alone creates no server tables
    assert manage("taskmq", "migrate", "status").returncode == 0


@pytest.mark.parametrize("route", [command, printed_script, alembic, django])
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_route_migrates_a_recorded_database(route, driver, tmp_path, monkeypatch):
    database = Database(driver, tmp_path)
    facts = recordings.load(RELEASE, "tasks", database.url)
    clock = set_clock(monkeypatch, facts)
    assert migrations.status(database.url).pending == 1
    route(database, tmp_path)
    assert open_schema(database.url).status().steps == open_schema(database.url).pending_sql() == []
    drain_and_check(RELEASE, database.url, facts, clock)


def test_changed_tables_have_a_new_django_migration(tmp_path):
    """Without one, `migrate --check` reports nothing, and a deployment that relies on it skips the upgrade."""
    schema, folder = "taskmq/_stores/sql/schema/schema.sql", "taskmq/django/migrations"
    extract(LAST_RELEASE, tmp_path, schema, folder)
    old_names, names = ({path.name for path in (root / folder).glob("*.py")} for root in (tmp_path, ROOT))
    has_changed = (tmp_path / schema).read_text() != (ROOT / schema).read_text()
    assert names > old_names or not has_changed, f"add an empty migration to {folder}"


def read_values(url, query):
    with psycopg.connect(url) as connection:
        return [value for (value,) in connection.execute(query)]


def test_migration_drops_unneeded_expressions_without_rewriting_the_table(tmp_path):
    with recordings.empty_store("postgresql", tmp_path) as url:
        recordings.load("2.0", "tasks", url)
        table_file = read_values(url, TABLE_FILE)
        assert "redefine taskmq_tasks.dispatch_at as a plain column" in open_schema(url).up()
        assert (read_values(url, EXPRESSIONS), read_values(url, TABLE_FILE)) == (KEPT_EXPRESSIONS, table_file)


def test_new_database_has_only_the_needed_expressions(tmp_path):
    with recordings.empty_store("postgresql", tmp_path) as url:
        open_schema(url).up()
        assert read_values(url, EXPRESSIONS) == KEPT_EXPRESSIONS
