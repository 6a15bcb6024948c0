"""Record the data of releases, which are read from git: ``python -m tests.release.earlier.record RELEASE…``.

For a new release, first add its commit to ``commits.py``, its new stored features to ``storing.py``, and their results
to ``expectations.py``. Commit the new files in ``recordings/``. Earlier recordings never have to change.
"""

import argparse
import getpass
import json
import os
import re
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import httpx2

from taskmq._server.database.engine import Database
from tests.release.earlier import recordings, server_requests
from tests.release.earlier.commits import RELEASES, is_at_least
from tests.release.earlier.recordings import FOLDER, STORES, Facts
from tests.release.earlier.upgrade import ROOT, Deployment, extract
from tests.unit.server.commands import PLACE, server

INBOX_ROW = """INSERT INTO shop_inbox (handler, arguments, customer)
VALUES ('book', '{"group": "inbox", "value": 0}', 'acme')"""
SERVED_TASK = {"queue": "initial", "handler": "report", "payload": 7}


def record_tasks(release: str, store: str, package_folder: Path, folder: Path, target: Path = FOLDER) -> None:
    """Record the tasks of ``storing.py``. A SQL database also gets the data of a server, and an inbox."""
    with recordings.empty_store(store, folder) as url:
        deployment, facts = Deployment(release, package_folder, url, folder), {}
        if store != "redis":
            facts |= _use_server(release, deployment, url, package_folder, folder)
        if store != "redis" and is_at_least(release, "2.0"):
            script = deployment.run("taskmq", "migrate", "sql", "--inbox", "shop_inbox", "--database", url)
            with closing(Database(url)) as database, database.write() as connection:
                for statement in (*script.removesuffix(";").split(";\n"), INBOX_ROW):
                    connection.exec_driver_sql(statement)
        facts["ids"] = json.loads(deployment.run("tests.release.earlier.storing", url, release))
        recordings.save(release, "tasks", url, facts | {"time": time.time_ns() // 1000}, target)


def record_requests(release: str, package_folder: Path, folder: Path) -> None:
    """Record a server's database after a request with each field."""
    with recordings.empty_store("sqlite", folder) as url:
        token = _bootstrap(Deployment(release, package_folder, url, folder), url, folder)
        with _serve(url, token, package_folder, folder) as client:
            exchanges = server_requests.send_every_field(client)
        facts = {"token": token, "time": time.time_ns() // 1000, "exchanges": exchanges}
        recordings.save(release, "requests", url, facts)


def _bootstrap(deployment: Deployment, url: str, folder: Path) -> str:
    """Create a server's tables and its first environment, and return the token."""
    credentials = folder / "credentials.json"
    deployment.run("taskmq", "migrate", "up", "--database", url)
    deployment.run("taskmq", "admin", "bootstrap", *PLACE, "--database", url, "--output", str(credentials))
    return json.loads(credentials.read_text())["token"]


@contextmanager
def _serve(url: str, token: str, package_folder: Path, folder: Path) -> Iterator[httpx2.Client]:
    """Run the release's server, and yield a client with this token."""
    with (
        server(folder, "--database", url, package_folder=package_folder) as (_, address),
        httpx2.Client(base_url=address, trust_env=False, timeout=60) as client,
    ):
        client.headers["Authorization"] = f"Bearer {token}"
        yield client


def _use_server(release: str, deployment: Deployment, url: str, package_folder: Path, folder: Path) -> Facts:
    """Submit a task to the release's server, within a quota of one task."""
    token = _bootstrap(deployment, url, folder)
    if is_at_least(release, "0.1"):
        deployment.run("taskmq", "admin", "application", "limits", "a", "--max-queued", "1", "--database", url)
    with _serve(url, token, package_folder, folder) as client:
        _, task = server_requests.send(client, "/v1/tasks", SERVED_TASK, "served")
    return {"token": token, "served_id": task["task_id"]}


def _check_anonymous(release: str) -> None:
    """Exit if a release's files have a path or a name of this machine."""
    names = "|".join(map(re.escape, (socket.gethostname(), getpass.getuser() + "@")))
    folders = "|".join(re.escape(f"{folder}/") for folder in (tempfile.gettempdir(), ROOT, sys.base_prefix))
    for path in (FOLDER / release).iterdir():
        if leak := re.search(rf"(?<![\w+/])(?:(?:{names})(?![\w+/])|{folders})", path.read_text(encoding="utf-8")):
            sys.exit(f"{path} contains {leak[0]!r}: do not commit it, and keep storing.py from storing that text")


def main() -> None:
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # each process would compile the release again
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("releases", nargs="+", choices=RELEASES, metavar="RELEASE")
    for release in parser.parse_args().releases:
        with tempfile.TemporaryDirectory() as name:
            package_folder = Path(name)
            extract(release, package_folder, "taskmq")
            for store in STORES:
                record_tasks(release, store, package_folder, Path(tempfile.mkdtemp(dir=name)))
            if is_at_least(release, "2.0"):
                record_requests(release, package_folder, Path(tempfile.mkdtemp(dir=name)))
        _check_anonymous(release)
        print(f"recorded {release}", flush=True)


if __name__ == "__main__":
    main()
