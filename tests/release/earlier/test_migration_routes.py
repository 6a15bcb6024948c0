"""Every documented way to upgrade a database works while a worker and a producer of the release run."""

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

import taskmq.alembic
from taskmq import App
from taskmq._server.database import migrations
from taskmq._stores.registry import open_schema
from tests.release.earlier.upgrade import TIMEOUT, Upgrade, extract
from tests.support.databases import Database
from tests.support.waiting import until

DJANGO_SETTINGS = """
import pymysql
pymysql.version_info = (2, 2, 1, "final", 0)
pymysql.install_as_MySQLdb()
SECRET_KEY, INSTALLED_APPS = "x", ["taskmq.django"]
TASKS = {"default": {"BACKEND": "taskmq.django.TaskmqBackend"}}
"""


def command(upgrade, database, folder):
    with App(database.url) as app:
        fixes = " ".join(finding.fix for finding in app.doctor())
    assert "migrate up" in fixes
    assert "delete" not in fixes
    upgrade.new.run("taskmq", "migrate", "up", "--database", database.url)


def printed_script(upgrade, database, folder):
    script = upgrade.new.run("taskmq", "migrate", "sql", "--upgrade", "--database", database.url)
    database.run_script(";\n".join(migrations.pending_statements(database.url)[:4]) + ";")  # an interrupted run
    remaining_script = upgrade.new.run("taskmq", "migrate", "sql", "--upgrade", "--database", database.url)
    assert script.endswith(remaining_script)
    database.run_script(remaining_script)


def alembic(upgrade, database, folder):
    database.migrate(taskmq.alembic.upgrade)


def django(upgrade, database, folder):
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


@pytest.fixture(scope="module", params=["1.5"])  # the last release that lacks some of the tables
def package_folder(request, tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    try:
        extract(request.param, folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    return folder


@pytest.mark.parametrize("route", [command, printed_script, alembic, django])
@pytest.mark.parametrize("driver", ["psycopg", "pymysql"])
def test_upgrade_alongside_a_running_worker(route, driver, package_folder, tmp_path):
    database = Database(driver, tmp_path)
    upgrade = Upgrade(database.url, package_folder, tmp_path)
    upgrade.old.migrate()
    assert migrations.status(database.url).pending == 1
    with upgrade.old.worker(), ThreadPoolExecutor(1) as pool:
        producer = pool.submit(upgrade.enqueue, upgrade.old)
        until(upgrade.calls, "the old worker runs no task", TIMEOUT)
        route(upgrade, database, tmp_path)
        producer.result()
        upgrade.wait_for_all_tasks()
    assert open_schema(database.url).status().steps == open_schema(database.url).pending_sql() == []
    upgrade.check_calls()
