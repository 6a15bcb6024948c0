"""The recorded data of each release opens, migrates and drains. ``record.py`` makes the recordings."""

from contextlib import closing

import pytest

from taskmq._protocol.tasks import Submit, TaskFields
from taskmq._server.database import migrations
from taskmq._server.settings import Settings
from taskmq._stores.registry import open_schema
from tests.release.earlier import recordings
from tests.release.earlier.commits import RELEASES, is_at_least
from tests.release.earlier.draining import drain_and_check, set_clock
from tests.release.earlier.expectations import CHECKS
from tests.release.earlier.record import SERVED_TASK, record_tasks
from tests.release.earlier.server_requests import FIELDS, SUBMIT_FIELDS, send
from tests.release.earlier.storing import FEATURES
from tests.release.earlier.upgrade import ROOT
from tests.unit.server.commands import run
from tests.unit.server.kit import LOOPBACK, Running


@pytest.fixture
def open_server():
    """Return a function that migrates a database, starts a server on it, and returns a client with this token."""
    servers = []

    def open_client(url, token):
        servers.append(Running(Settings(database_url=url, http_addr=f"{LOOPBACK}:0", grace=0.0)))
        return closing(servers[-1].client(token))

    yield open_client
    for server in servers:
        server.stop()


def migrate(release, store, url, folder):
    """Take the steps that ``upgrade.md`` has for this store."""
    if store in ("postgresql", "mariadb") or (store == "redis" and not is_at_least(release, "1.0")):
        exit_code, _, errors = run(folder, "migrate", "up", "--url", url)
        assert exit_code == 0, errors


def check_server(release, client, facts):
    """Check that the token, the task, its key and the quota of the release's server still apply."""
    assert client.get(f"/v1/tasks/{facts['served_id']}").json()["data"]["state"] == "QUEUED"
    assert send(client, "/v1/tasks", SERVED_TASK, "served")[1]["task_id"] == facts["served_id"]
    status, _ = send(client, "/v1/tasks", SERVED_TASK, "beyond the quota")
    assert status == (429 if is_at_least(release, "0.1") else 201)


@pytest.mark.parametrize("store", recordings.STORES)
@pytest.mark.parametrize("release", RELEASES)
def test_recorded_tasks_finish_once_and_in_sequence(release, store, tmp_path, monkeypatch, open_server):
    with recordings.empty_store(store, tmp_path) as url:
        facts = recordings.load(release, "tasks", url)
        clock = set_clock(monkeypatch, facts)
        migrate(release, store, url, tmp_path)
        drain_and_check(release, url, facts, clock)
        if store != "redis":
            with open_server(url, facts["token"]) as client:
                check_server(release, client, facts)
            assert (open_schema(url).status().steps, migrations.status(url).pending) == ([], 0)


@pytest.mark.parametrize("release", RELEASES[RELEASES.index("2.0") :])
def test_repeated_request_gets_the_same_status_after_the_upgrade(release, tmp_path, monkeypatch, open_server):
    with recordings.empty_store("sqlite", tmp_path) as url:
        facts = recordings.load(release, "requests", url)
        set_clock(monkeypatch, facts)
        with open_server(url, facts["token"]) as client:
            exchanges = [[*request, send(client, *request)[0]] for *request, _ in facts["exchanges"]]
    assert exchanges == facts["exchanges"]


def test_next_recording_has_a_request_with_every_field():
    names = {name for fields in (*FIELDS, *SUBMIT_FIELDS) for name in fields}
    unsent_names = {"queue", "queue_id", "handler", "debounce"}  # debounce can only be null, which is not content
    assert names == {*TaskFields.__struct_fields__, *Submit.__struct_fields__} - unsent_names


def test_checkout_can_be_recorded(tmp_path, monkeypatch):
    """The next release will be recorded with the same program."""
    assert list(FEATURES) == list(CHECKS)
    record_tasks(RELEASES[-1], "redis", ROOT, tmp_path, tmp_path)
    with recordings.empty_store("redis", tmp_path) as url:
        facts = recordings.load(RELEASES[-1], "tasks", url, tmp_path)
        drain_and_check(RELEASES[-1], url, facts, set_clock(monkeypatch, facts))
