"""The dashboard's queries do not grow with the size of the store."""

from pathlib import Path

import pytest
import redis

from taskmq import App
from taskmq._operate.actions import bulk
from taskmq._stores.base import MAX_SCANNED
from taskmq._stores.sql.sqlite import diagnostics
from taskmq.outcome import Dead
from tests.support.servers import RedisServer
from tests.unit.web.shop import end, opened, text


def test_more_tasks_cost_no_more_commands() -> None:
    """The overview, with the findings of doctor, sends Redis about as many commands when twice as many tasks wait."""
    server, commands = RedisServer(), []
    with App(server.url()) as app, redis.Redis(unix_socket_path=server.socket) as client:
        send = app.ref("send")
        for _ in range(2):
            app.enqueue_many([send.message() for _ in range(MAX_SCANNED + 1)])
            client.config_resetstat()
            with opened(app) as visitor:
                assert visitor.get("/").status == 200
            commands.append(client.info("stats")["total_commands_processed"])
    server.stop()
    assert commands[1] < commands[0] + MAX_SCANNED / 10


def test_only_doctor_reads_a_whole_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The dashboard tells what is wrong with the settings of SQLite, and leaves the search for damage to doctor."""
    scans: list[str] = []
    monkeypatch.setattr(diagnostics, "_in_time", lambda connection, statement: scans.append(statement))
    with App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off") as app, opened(app) as visitor:
        app.ref("send").enqueue()
        assert "synchronous=off: a power cut" in text(visitor.get("/")).lower()
        assert scans == []
        app.doctor()
        assert len(scans) == 2


def test_preview_of_a_deletion_reads_no_positions_in_orders(monkeypatch: pytest.MonkeyPatch) -> None:
    reads: list[object] = []
    monkeypatch.setattr(bulk, "holder_ids_among", lambda store, tasks: reads.append(tasks) or set())
    with App("memory://") as app, opened(app) as visitor:
        app.ref("send").enqueue()
        end(app, "default", Dead("failed", "Error"), 1)
        assert "Delete 1 task" in text(visitor.get("/bulk/delete?queue=default"))
        deletion_reads = len(reads)
        visitor.get("/bulk/retry?queue=default")
    assert deletion_reads == 0 < len(reads)
