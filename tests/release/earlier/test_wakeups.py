"""On Redis, the last release and this checkout wake each other's workers, which poll only every ten minutes."""

from pathlib import Path

import pytest

from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.upgrade import TIMEOUT, Upgrade, extract
from tests.stores.redis.helpers import idle_worker_count, own_server
from tests.support.waiting import until

IDLE_POLL = ("--idle-poll", "10m")


@pytest.fixture
def release_folder(tmp_path: Path) -> Path:
    (folder := tmp_path / "release").mkdir()
    try:
        extract(LAST_RELEASE, folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    return folder


def test_old_worker_starts_ready_and_due_tasks(release_folder: Path, tmp_path: Path) -> None:
    with own_server() as server, App(server.url()) as app:
        record = app.ref("record", partition="customer", ordered_by="order")
        _, successor = record.enqueue("ordered", 0), record.enqueue("ordered", 1)
        (head,) = app.store.claim(Claim(queues=["default"], limit=8, worker="new", lease=10**10)).deliveries
        with Upgrade(server.url(), release_folder, tmp_path).old.worker(*IDLE_POLL):
            until(lambda: idle_worker_count(server) == 1, timeout=TIMEOUT)
            claim = Claim(queues=["default"], limit=8, worker="new", without=[("record", "")])
            app.store.settle_and_claim(Settle(items=[Settlement(head, Ack())]), claim)
            assert successor.result(timeout=TIMEOUT) == 1
            for number, task in enumerate((record, record.using(delay=0.2))):
                until(lambda: idle_worker_count(server) == 1, timeout=TIMEOUT)
                assert task.enqueue("ordered", number).result(timeout=TIMEOUT) == number


def test_mixed_idle_workers_run_the_tasks_of_both_producers(release_folder: Path, tmp_path: Path) -> None:
    with own_server() as server:
        upgrade = Upgrade(server.url(), release_folder, tmp_path)
        with upgrade.old.worker(*IDLE_POLL), upgrade.new.worker(*IDLE_POLL):
            for producer in (upgrade.old, upgrade.new):
                until(lambda: idle_worker_count(server) == 2, timeout=TIMEOUT)
                upgrade.enqueue(producer)
                upgrade.wait_for_all_tasks()
        upgrade.check_calls()
        assert {release for _, _, release in upgrade.calls()} == {"old", "new"}
