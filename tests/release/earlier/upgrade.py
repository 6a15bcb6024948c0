"""Run the workers and producers of a release, which is read from git, alongside those of this checkout."""

import os
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from taskmq import App
from tests.release.earlier.commits import COMMITS
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
TIMEOUT = 120.0
GROUPS = ("plain", "delayed", "retry", "limited", "large", "ordered")
BATCH_SIZE, PARTITIONS = 30, 3
"""As in ``program.py``, which cannot be imported without a store."""


def extract(release: str, folder: Path, *paths: str) -> None:
    """Write a release's files from git to a folder. Raise LookupError if git does not have the release."""
    archive = subprocess.run(["git", "archive", COMMITS[release], *paths], cwd=ROOT, capture_output=True, check=False)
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

    def __init__(self, name: str, package_folder: Path, url: str, folder: Path) -> None:
        self._folder, self._url = folder, url
        path = os.pathsep.join([str(package_folder), str(Path(__file__).parent), str(ROOT)])
        variables = {"PYTHONPATH": path, "TASKMQ_URL": url, "LEDGER": str(folder / "ledger"), "RELEASE": name}
        self._environment = os.environ | variables

    def run(self, *arguments: str) -> str:
        """Run a module to its end and return its output."""
        command = [sys.executable, "-m", *arguments]
        options: dict[str, Any] = {"cwd": self._folder, "env": self._environment, "timeout": TIMEOUT}
        process = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert process.returncode == 0, f"{arguments} failed: {process.stderr}"
        return process.stdout.strip()

    def migrate(self) -> None:
        """Create or upgrade the tables, if the store needs that command."""
        if self._url.startswith(("postgresql", "mysql", "mariadb")):
            self.run("taskmq", "migrate", "up", "--database", self._url)

    @contextmanager
    def worker(self, *options: str) -> Iterator[None]:
        """Run a worker, and stop it with SIGTERM."""
        command = [sys.executable, "-m", "taskmq", "worker", "--app", "program:app", "--concurrency", "2", *options]
        with (self._folder / "workers.log").open("a") as log:
            process = subprocess.Popen(command, cwd=self._folder, env=self._environment, stdout=log, stderr=log)
        try:
            yield
            process.terminate()
            assert process.wait(TIMEOUT) == 0, (self._folder / "workers.log").read_text()
        finally:
            process.kill()
            process.wait()


class Upgrade:
    """The two deployments of an upgrade, and the record of their tasks."""

    def __init__(self, url: str, package_folder: Path, folder: Path) -> None:
        self.url, self._ledger = url, folder / "ledger"
        self.old, self.new = Deployment("old", package_folder, url, folder), Deployment("new", ROOT, url, folder)
        self.keyed_ids: list[str] = []
        self._ledger.touch()

    def calls(self) -> list[list[str]]:
        return [line.split() for line in self._ledger.read_text().splitlines()]

    def enqueue(self, deployment: Deployment) -> None:
        self.keyed_ids.append(deployment.run("program", str(len(self.keyed_ids))))

    def wait_for_all_tasks(self) -> None:
        total = len(self.keyed_ids) * BATCH_SIZE * len(GROUPS) + 1
        until(lambda: len(self.calls()) >= total, f"tasks are left; see {self._ledger.parent}", TIMEOUT)

    def check_calls(self) -> None:
        """Raise AssertionError if a task was lost, repeated or reordered."""
        numbers = range(len(self.keyed_ids) * BATCH_SIZE)
        expected = Counter([("keyed", 7), *((group, number) for group in GROUPS for number in numbers)])
        actual = Counter((group, int(number)) for group, number, _ in self.calls())
        assert actual == expected, f"lost: {[*(expected - actual)]}, repeated: {[*(actual - expected)]}"
        ordered = [int(number) for group, number, _ in self.calls() if group == "ordered"]
        for partition in range(PARTITIONS):
            assert [number for number in ordered if number % PARTITIONS == partition] == [
                *numbers[partition::PARTITIONS]
            ]
        assert len(set(self.keyed_ids)) == 1, "the releases do not recognize each other's idempotency keys"
        with App(self.url) as app:
            assert app.handle(self.keyed_ids[0]).result(TIMEOUT) == 7
