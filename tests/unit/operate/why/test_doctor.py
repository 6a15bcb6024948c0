"""The checks of ``doctor`` on healthy stores, and on faults that cannot be produced in a real store."""

import dataclasses
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, QueueConfig, StoreFull, TaskInfo, TaskState
from taskmq._app.doctor import checks, examine, facts
from taskmq._app.doctor.facts import Facts
from taskmq._config.app_config import Config
from taskmq._stores.base import Finding, PartitionInfo, QueueStats, WorkerInfo
from taskmq._stores.sql.sqlite import diagnostics as checkup
from taskmq._stores.sql.sqlite.memory import MemoryStore

NOW = 1_700_000_000_000_000
SECOND = 1_000_000


def seen(**fields: Any) -> Facts:
    """A well store, but for these facts."""
    well: dict[str, Any] = {
        "now": NOW,
        "clock": NOW,
        "durable": True,
        "shared": True,
        "config": Config(url="memory://"),
        "handlers": {},
        "queues": [],
        "workers": [],
        "stopped": {},
        "newest": None,
        "running": [],
        "rated": [],
        "schedules": [],
        "workflows": [],
    }
    return Facts(**{**well, **fields})


def worker(**fields: Any) -> WorkerInfo:
    row = WorkerInfo(
        id="w", host="h", pid=1, queues=["q"], pool="threads", concurrency=1, version="1", started_at=0, seen_at=NOW
    )
    return dataclasses.replace(row, **fields)


def queue(**fields: Any) -> QueueStats:
    return QueueStats(**{"name": "q", "config": QueueConfig(), **fields})


def stopped(**fields: Any) -> dict[str, list[PartitionInfo]]:
    base = {"queue": "q", "code": "!x", "ordered": True, "weight": 1, "waiting": 1, "running": 0}
    return {"q": [PartitionInfo(**{**base, **fields})]}


def task(**fields: Any) -> TaskInfo:
    base = {"id": "0" * 32, "queue": "q", "handler": "h", "state": TaskState.RUNNING, "priority": 0, "seq": 1}
    return TaskInfo(**{**base, "attempt": 1, "max_attempts": 3, "epoch": 1, "created_at": NOW, **fields})


@pytest.mark.parametrize(
    "facts",
    [
        seen(clock=NOW + 4 * SECOND),
        seen(workers=[worker(clock=0)]),
        seen(workers=[worker(clock=NOW - 4 * SECOND)]),
        seen(workers=[worker(seen_at=NOW - 19 * SECOND)]),
        seen(workers=[worker(), worker(id="v")]),
        seen(queues=[queue(config=QueueConfig(paused=True))]),
        seen(queues=[queue(running=1)]),
        seen(queues=[queue(ready=5, by_handler={"h": 5})], workers=[worker(handlers=("h",))]),
        seen(queues=[queue(ready=5, by_handler={"h": 5})], workers=[worker()]),
        seen(queues=[queue(by_handler={"h": 0})], workers=[worker(handlers=("g",))]),
        seen(queues=[queue(dead=99)]),
        seen(queues=[queue(config=QueueConfig(lease=5.0))]),
        seen(stopped=stopped(blocked_until=NOW + 599 * SECOND), workers=[worker()]),
        seen(stopped=stopped(blocked_until=NOW - 9 * SECOND), workers=[worker()]),
        seen(stopped=stopped(paused=True, waiting=0)),
        seen(running=[task(lease_until=NOW - 9 * SECOND)]),
        seen(newest=task(id="not one of ours")),
        seen(newest=task(id="")),
        seen(newest=task(created_at=NOW + 4 * SECOND)),
        seen(config=Config(url="memory://", queues={"unseen": QueueConfig(weight=3)})),
    ],
    ids=lambda facts: "",
)
def test_healthy_values_are_not_reported(facts: Facts) -> None:
    assert [finding for check in checks.CHECKS for finding in check(facts)] == []


def test_empty_held_partition_is_only_a_warning() -> None:
    (finding,) = checks.partitions(seen(stopped=stopped(held_by="0" * 32, waiting=0)))
    assert finding.level == "warning"


@pytest.mark.parametrize("scheme", ["memory", "sqlite"])
def test_new_store_is_healthy(scheme: str, tmp_path: Path) -> None:
    with App("memory://" if scheme == "memory" else f"sqlite:///{tmp_path}/q.db") as app:
        assert [finding.check for finding in app.doctor()] == (["durability"] if scheme == "memory" else [])


@pytest.mark.parametrize("scheme", ["memory", "sqlite"])
def test_tasks_without_a_worker_are_found_on_every_store(scheme: str, tmp_path: Path) -> None:
    with App("memory://" if scheme == "memory" else f"sqlite:///{tmp_path}/q.db") as app:
        app.ref("h", queue="q").enqueue()
        app.queue("p").pause()
        app.ref("h", queue="p").enqueue()
        summaries = [
            (finding.check, finding.text.split()[-1]) for finding in app.doctor() if finding.check != "durability"
        ]
    assert summaries == [("workers", "it"), ("workers", "it"), ("paused", "it")]


class Refusing(MemoryStore):
    """A store that answers reads and refuses writes."""

    def lock(self, name: str, owner: str, ttl: int) -> bool:
        raise StoreFull("no room")

    def checkup(self) -> list[Finding]:
        raise ValueError("surprise")


def test_read_only_store_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq.app.open_store", lambda *_, **__: Refusing())
    with App("memory://") as app:
        summaries = [
            (finding.check, finding.text, finding.fix[:13]) for finding in examine(app) if finding.level == "error"
        ]
    assert summaries == [
        ("content", "a check has failed: ValueError: surprise", "report this e"),
        ("store", "no room", "free up space"),
    ]


# ── SQLite's own ─────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.fixture
def connection(tmp_path: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(tmp_path / "q.db")) as connection:
        yield connection


def test_non_wal_journal_is_reported(connection: sqlite3.Connection) -> None:
    (finding,) = checkup.journal(connection)
    assert finding.text.startswith("the database is in journal mode delete instead of WAL")


def test_integrity_check_is_time_limited(
    connection: sqlite3.Connection, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A database too large to check in time is not reported as damaged, and its connection stays usable."""
    connection.execute("CREATE TABLE t (x)")
    connection.execute(
        "WITH RECURSIVE n(x) AS (SELECT 1 UNION ALL SELECT x+1 FROM n LIMIT 20000) INSERT INTO t SELECT x FROM n"
    )
    monkeypatch.setattr(checkup, "SCAN_TIMEOUT", -1.0)
    assert list(checkup.integrity(str(tmp_path / "q.db"), connection)) == []
    assert connection.execute("SELECT count(*) FROM t").fetchone() == (20000,)


@pytest.mark.parametrize(
    ("path", "kind"),
    [("/data/q.db", "ext4"), ("/data/my share/q.db", "cifs"), ("/data2/q.db", "overlay"), ("/data/nfs/a/q.db", "nfs4")],
)
def test_longest_mount_point_determines_file_system(
    path: str, kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "mounts").write_text(
        "overlay / overlay rw 0 0\n/dev/a /data ext3 rw 0 0\n/dev/b /data ext4 rw 0 0\n"
        "//s/x /data/my\\040share cifs rw 0 0\ns:/y /data/nfs nfs4 rw 0 0\n"
    )
    monkeypatch.setattr(checkup, "MOUNTS", tmp_path / "mounts")
    assert checkup.file_system(path) == kind


def test_missing_mount_table_reports_nothing(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(checkup, "MOUNTS", tmp_path / "none")
    assert list(checkup.filesystem(str(tmp_path))) == []


def test_missing_wal_file_counts_as_small(tmp_path: Path) -> None:
    assert list(checkup.log_size(str(tmp_path / "q.db"))) == []


def test_slow_response_is_not_clock_skew(monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter([NOW, NOW + 20 * SECOND])
    monkeypatch.setattr(facts, "_clock", lambda: next(times))
    with App("memory://") as app:
        monkeypatch.setattr(app.store, "now", lambda: NOW + 10 * SECOND)
        assert list(checks.clock(facts.read_facts(app, app.store, []))) == []
