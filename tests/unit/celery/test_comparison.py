"""Run the same scenarios on Celery's worker and on taskmq's, and compare what the project observes."""

import json
import re
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.servers import RedisServer
from tests.unit.celery.project import ROOT, Project

pytestmark = pytest.mark.xdist_group("celery comparison")

APP = "tests.unit.celery.comparison.app:app"
SOURCE = (ROOT / "tests/unit/celery/comparison/scenarios.py").read_text()
SCENARIOS = (*re.findall(r"@scenario\ndef (\w+)", SOURCE), "shutdown", "worker_signals", "child_signals")

DIFFERENCES = {
    "ids": {"id_version": (4, 7)},
    "unknown tasks": {"unknown_task": ("FAILURE", "PENDING")},
    # The comparison cannot observe the following. The tests of taskmq's behaviour are in the other files.
    "shutdown": {},
    "child processes": {},
    "`retry()`": {},
    "`rate_limit`": {},
    "outages": {},
    "transactions": {},
    "`revoke`": {},
    "`inspect`": {},
    "signals": {},
    "events": {},
    "RabbitMQ or a server as the store": {},
}
"""The rows of the manual's table, each with the scenarios that show it and their observations on Celery and taskmq."""
EXPECTED_PAIRS = {name: pair for pairs in DIFFERENCES.values() for name, pair in pairs.items()}


def observe(folder, arguments, **environment):
    project = Project(folder, {}, **environment)
    with (folder / "output").open("w") as output, project.process("-m", *arguments, output=output) as worker:
        process = project.run("-m", "tests.unit.celery.comparison.scenarios", str(worker.pid), timeout=280)
        assert process.returncode == 0, process.stderr + (folder / "output").read_text()
        return json.loads(process.stdout) | {"exit code": worker.wait(60)}


@pytest.fixture(scope="module")
def server():
    redis = RedisServer()
    yield redis
    redis.stop()


@pytest.fixture(scope="module")
def observations(server, tmp_path_factory):
    database = f"redis+socket://{server.socket}?virtual_host="
    folder = tmp_path_factory.mktemp("taskmq")
    with ThreadPoolExecutor() as executor:
        on_celery = executor.submit(
            observe,
            tmp_path_factory.mktemp("celery"),
            ["celery", "-A", APP, "worker", "-l", "info", "--without-mingle", "--without-gossip"],
            BROKER=f"{database}0",
            RESULTS=f"{database}1",
        )
        on_taskmq = executor.submit(
            observe,
            folder,
            ["taskmq", "worker", APP],
            BROKER="taskmq://",
            RESULTS=f"{database}1",
            TASKMQ_LEASE="15",
            TASKMQ_URL=f"sqlite:///{folder}/tasks.db",
        )
        return on_celery.result(), on_taskmq.result()


@pytest.mark.timeout(360)
@pytest.mark.parametrize("name", [*SCENARIOS, "exit code"])
def test_observations_are_equal_or_listed(observations, name):
    on_celery, on_taskmq = (observed[name] for observed in observations)
    assert not str(on_celery).startswith("raised")
    assert (on_celery, on_taskmq) == EXPECTED_PAIRS.get(name, (on_celery, on_celery))


def test_manual_has_a_row_for_each_difference():
    section = (
        (ROOT / "docs/reference/celery-differences.md")
        .read_text()
        .partition("## What differs")[2]
        .partition("\n## ")[0]
    )
    assert sorted(re.findall(r"^\| (.+?) \|", section, re.MULTILINE)[1:]) == sorted(DIFFERENCES)
