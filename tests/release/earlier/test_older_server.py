"""The producers of this checkout work with a server of the last release."""

import subprocess
import sys

import pytest

from taskmq import App, Limit, Partition, Retry
from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.upgrade import extract
from tests.unit.server.commands import PLACE, environment, server

OPTIONS = [
    {},
    {"external_id": "welcome-7"},
    {"key": "invoice-7", "key_ttl": "1d", "retention": "1h"},
    {"partition": Partition("acme", weight=2, max_running=3), "ordered_by": "account-7"},
    {"limit": Limit("crm", 2, rate="5/s"), "retry": Retry(max_attempts=2), "timeout": "1m", "tags": ["mail"]},
]


def test_server_of_the_last_release_accepts_and_dispatches_tasks(tmp_path):
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(LAST_RELEASE, release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    credentials = str(tmp_path / "credentials.json")
    for arguments in (["migrate", "up"], ["admin", "bootstrap", *PLACE, "--worker-access", "--output", credentials]):
        command = [sys.executable, "-m", "taskmq", *arguments]
        subprocess.run(
            command, env=environment(tmp_path, release_folder), cwd=tmp_path, check=True, capture_output=True
        )
    with (
        server(tmp_path, package_folder=release_folder) as (_, url),
        App(url, credentials=credentials) as app,
    ):
        double = app.task(name="double", queue="initial")(lambda number: 2 * number)
        handles = [double.using(**options).enqueue(number) for number, options in enumerate(OPTIONS)]
        with app.worker():
            assert [handle.result(60) for handle in handles] == [2 * number for number in range(len(OPTIONS))]
