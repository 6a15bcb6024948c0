"""A rolling upgrade in the documented order, with workers and producers of a release and of this checkout."""

from __future__ import annotations

import os
import re
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

ROOT = Path(__file__).parents[2]
RELEASES = ("6114b79", "a19ad39", "4f55eea9", "388bc299", "a4d504f4")
"""The commits of 0.1.0 (the first two), 1.0.0, 1.1.0 and 1.2.0."""
ROLLBACK_RELEASES = RELEASES[-2:]
"""The releases for which the manual describes a rollback."""
TIMEOUT = 120.0
GROUPS = ("plain", "delayed", "retry", "limited", "large", "ordered")
BATCH_SIZE, PARTITIONS = 60, 3
"""As in ``program.py``, which cannot be imported without a store."""


def extract(release: str, folder: Path, *paths: str) -> None:
    """Write a release's files from git to a folder. Raise LookupError if git does not have the release."""
    archive = subprocess.run(["git", "archive", release, *paths], cwd=ROOT, capture_output=True, check=False)
    if archive.returncode:
        raise LookupError(f"cannot read the release {release} from git; in a shallow clone, run git fetch --unshallow")
    subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)


def _postgresql(_folder: Path) -> str:
    """Return the URL of an empty schema, so that the release creates the tables."""
    server, schema = postgres_server(), f"upgrade_{uuid.uuid4().hex}"
    server.execute(f"CREATE SCHEMA {schema}")
    return server.url(schema)


STORES: dict[str, Callable[[Path], str]] = {
    "sqlite": lambda folder: f"sqlite:///{folder}/tasks.db",
    "redis": lambda folder: redis_server().url(f"{uuid.uuid4().hex}:"),
    "postgresql": _postgresql,
}


class Deployment:
    """One version of taskmq, which runs ``program.py`` in its own processes."""

    def __init__(self, name: str, package_folder: Path, url: str, folder: Path, **settings: str) -> None:
        self._folder = folder
        path = os.pathsep.join([str(package_folder), str(Path(__file__).parent)])
        variables = {"PYTHONPATH": path, "TASKMQ_URL": url, "LEDGER": str(folder / "ledger"), "RELEASE": name}
        self._environment = os.environ | variables | settings

    def run(self, *arguments: str) -> str:
        """Run a module to its end and return its output."""
        command = [sys.executable, "-m", *arguments]
        options: dict[str, Any] = {"cwd": self._folder, "env": self._environment, "timeout": TIMEOUT}
        process = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert process.returncode == 0, f"{arguments} failed: {process.stderr}"
        return process.stdout.strip()

    @contextmanager
    def worker(self, *, may_fail: bool = False) -> Iterator[None]:
        """Run a worker, and stop it with SIGTERM."""
        command = [sys.executable, "-m", "taskmq", "worker", "--app", "program:app", "--concurrency", "2"]
        with (self._folder / "workers.log").open("a") as log:
            process = subprocess.Popen(command, cwd=self._folder, env=self._environment, stdout=log, stderr=log)
        try:
            yield
            process.terminate()
            assert process.wait(TIMEOUT) == 0 or may_fail, (self._folder / "workers.log").read_text()
        finally:
            process.kill()
            process.wait()


def deploy_both(package_folder: Path, url: str, folder: Path) -> tuple[Deployment, Deployment]:
    """Return the release and this checkout. Their orders belong to customers if the release supports that."""
    settings = {"WITH_CUSTOMERS": "1"} if (package_folder / "taskmq/transport/customers.py").exists() else {}
    return Deployment("old", package_folder, url, folder, **settings), Deployment("new", ROOT, url, folder, **settings)


def check_budget(store: str, package_folder: Path, folder: Path) -> None:
    """Raise AssertionError if a worker of the release starts a task that has a budget, or loses it."""
    url, ledger, log = STORES[store](folder), folder / "ledger", folder / "workers.log"
    old, new = deploy_both(package_folder, url, folder)
    ledger.touch()
    if store == "postgresql":
        new.run("taskmq", "migrate", "up", "--database", url)
    new.run("program", "budget", "10")
    with old.worker(may_fail=True):  # on SQL stores, the worker exits when it meets such a task
        until(lambda: re.search("WARNING|ERROR|CRITICAL", log.read_text()), f"no error in {log}", TIMEOUT)
    assert not ledger.read_text(), "the old worker has started a task with a budget"
    new.run("taskmq", "worker", "--app", "program:app", "--burst")
    assert sorted(ledger.read_text().splitlines()) == [f"budget {number} new" for number in range(3)]


def check_upgrade(store: str, package_folder: Path, folder: Path) -> None:
    """Upgrade from the release in ``package_folder``. Raise AssertionError if a task is lost, repeated or reordered."""
    url, ledger = STORES[store](folder), folder / "ledger"
    old, new = deploy_both(package_folder, url, folder)
    keyed_ids: list[str] = []
    ledger.touch()

    def calls() -> list[list[str]]:
        return [line.split() for line in ledger.read_text().splitlines()]

    def enqueue(deployment: Deployment) -> None:
        keyed_ids.append(deployment.run("program", "enqueue", str(len(keyed_ids))))

    def wait_for_all_tasks() -> None:
        total = len(keyed_ids) * BATCH_SIZE * len(GROUPS) + 1
        until(lambda: len(calls()) >= total, f"tasks are left; see {folder}", TIMEOUT)

    if store == "postgresql":
        old.run("taskmq", "migrate", "up", "--database", url)
    with ExitStack() as old_worker:
        old_worker.enter_context(old.worker())
        enqueue(old)
        until(calls, "the old worker runs no task", TIMEOUT)
        if store == "postgresql":
            new.run("taskmq", "migrate", "up", "--database", url)
        enqueue(new)
        wait_for_all_tasks()
        with new.worker():
            while {release for *_, release in calls()[-BATCH_SIZE * len(GROUPS) :]} != {"old", "new"}:
                assert len(keyed_ids) < 10, "the two workers never share a batch"
                enqueue(old)
                wait_for_all_tasks()
            enqueue(old)
            old_worker.close()
            enqueue(new)
            wait_for_all_tasks()

    numbers = range(len(keyed_ids) * BATCH_SIZE)
    expected = Counter([("keyed", 7), *((group, number) for group in GROUPS for number in numbers)])
    actual = Counter((group, int(number)) for group, number, _ in calls())
    assert actual == expected, f"lost: {[*(expected - actual)]}, repeated: {[*(actual - expected)]}"
    ordered = [int(number) for group, number, _ in calls() if group == "ordered"]
    for partition in range(PARTITIONS):
        assert [number for number in ordered if number % PARTITIONS == partition] == [*numbers[partition::PARTITIONS]]
    assert len(set(keyed_ids)) == 1, "the releases do not recognize each other's idempotency keys"
    assert new.run("program", "result", keyed_ids[0]) == "7"
