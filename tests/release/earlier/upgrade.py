"""An upgrade in the documented order, with workers and producers of a release and of this checkout."""

import os
import subprocess
import sys
import uuid
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.release.earlier.commits import COMMITS, RELEASES
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]
ROLLING_RELEASES = RELEASES[-1:]
"""The releases whose workers can run alongside those of this checkout."""
ROLLBACK_RELEASES = RELEASES[-1:]
"""The releases for which the manual describes a rollback."""
TIMEOUT = 120.0
GROUPS = ("plain", "delayed", "retry", "limited", "large", "ordered")
BATCH_SIZE, PARTITIONS = 60, 3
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

    def __init__(self, name: str, package_folder: Path, url: str, folder: Path, **settings: str) -> None:
        self._folder, self._url = folder, url
        path = os.pathsep.join([str(package_folder), str(Path(__file__).parent)])
        variables = {"PYTHONPATH": path, "TASKMQ_URL": url, "LEDGER": str(folder / "ledger"), "RELEASE": name}
        self._environment = os.environ | variables | settings

    def run(self, *arguments: str, with_stderr: bool = False, exit_code: int = 0) -> str:
        """Run a module to its end and return its output."""
        command = [sys.executable, "-m", *arguments]
        options: dict[str, Any] = {"cwd": self._folder, "env": self._environment, "timeout": TIMEOUT}
        process = subprocess.run(command, capture_output=True, text=True, check=False, **options)
        assert process.returncode == exit_code, f"{arguments} failed: {process.stderr}"
        return (process.stdout + (process.stderr if with_stderr else "")).strip()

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


def deploy_both(package_folder: Path, url: str, folder: Path) -> tuple[Deployment, Deployment]:
    """Return the release and this checkout. Their orders belong to customers if the release supports that."""
    store_packages = ("transport", "_stores")  # before and since 2.0
    has_customers = any(any(package_folder.glob(f"taskmq/{name}/**/customers.py")) for name in store_packages)
    settings = {"WITH_CUSTOMERS": "1"} if has_customers else {}
    return Deployment("old", package_folder, url, folder, **settings), Deployment("new", ROOT, url, folder, **settings)


class Upgrade:
    """The two deployments of an upgrade, and the record of their tasks."""

    def __init__(self, url: str, package_folder: Path, folder: Path) -> None:
        self.url, self._ledger = url, folder / "ledger"
        self.old, self.new = deploy_both(package_folder, self.url, folder)
        self.keyed_ids: list[str] = []
        self._ledger.touch()

    def calls(self) -> list[list[str]]:
        return [line.split() for line in self._ledger.read_text().splitlines()]

    def enqueue(self, deployment: Deployment) -> None:
        self.keyed_ids.append(deployment.run("program", "enqueue", str(len(self.keyed_ids))))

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
        assert self.new.run("program", "result", self.keyed_ids[0]) == "7"


def check_rolling_upgrade(store: str, package_folder: Path, folder: Path) -> None:
    """Upgrade from the release in ``package_folder`` while its worker runs, and check every task."""
    upgrade = Upgrade(STORES[store](folder), package_folder, folder)
    old, new = upgrade.old, upgrade.new
    old.migrate()
    with ExitStack() as old_worker:
        old_worker.enter_context(old.worker())
        upgrade.enqueue(old)
        until(upgrade.calls, "the old worker runs no task", TIMEOUT)
        new.run("taskmq", "migrate", "up", "--url", upgrade.url)
        upgrade.enqueue(new)
        upgrade.wait_for_all_tasks()
        with new.worker():
            while {release for *_, release in upgrade.calls()[-BATCH_SIZE * len(GROUPS) :]} != {"old", "new"}:
                assert len(upgrade.keyed_ids) < 10, "the two workers never share a batch"
                upgrade.enqueue(old)
                upgrade.wait_for_all_tasks()
            upgrade.enqueue(old)
            old_worker.close()
            upgrade.enqueue(new)
            upgrade.wait_for_all_tasks()
    upgrade.check_calls()


def check_stopped_upgrade(store: str, package_folder: Path, folder: Path) -> None:
    """Stop the release's worker with a backlog, finish that backlog with this checkout, and check every task."""
    upgrade = Upgrade(STORES[store](folder), package_folder, folder)
    old, new = upgrade.old, upgrade.new
    old.migrate()
    upgrade.enqueue(old)
    with old.worker():
        until(upgrade.calls, "the old worker runs no task", TIMEOUT)
        new.run("taskmq", "migrate", "up", "--url", upgrade.url)
        refusal = new.run("taskmq", "worker", "--app", "program:app", "--burst", with_stderr=True, exit_code=2)
        assert "stop all workers before 2.0" in refusal, refusal
        upgrade.enqueue(old)
    upgrade.enqueue(old)
    upgrade.enqueue(new)
    with new.worker():
        upgrade.wait_for_all_tasks()
    upgrade.check_calls()


def upgrade_check(release: str) -> Callable[[str, Path, Path], None]:
    """Return the check of the upgrade that the manual describes for a release."""
    return check_rolling_upgrade if release in ROLLING_RELEASES else check_stopped_upgrade
