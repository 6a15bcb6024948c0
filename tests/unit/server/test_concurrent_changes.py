"""Concurrent changes to one resource by two requests, servers or commands are never lost."""

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from sqlalchemy import insert, text

from taskmq._server.database import queues as queue_rows
from taskmq._server.database import sessions, tenants
from taskmq._server.database.tables import cancels
from taskmq._server.permissions import Grant
from taskmq.cli.admin import command
from tests.support.waiting import until
from tests.unit.server.databases import KINDS, database
from tests.unit.server.kit import Running, Socket, running

WAITING = {
    "postgresql": "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type='Lock'",
    "mysql": "SELECT CAST(variable_value AS SIGNED) FROM information_schema.global_status "
    "WHERE variable_name='INNODB_ROW_LOCK_CURRENT_WAITS'",
}


@pytest.fixture(scope="module", params=["postgresql", "mariadb"])
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    path = tmp_path_factory.mktemp("node")
    with running(path, database_url=database(request.param, path)) as started_server:
        yield started_server


def waiting(server: Running) -> int:
    """How many sessions wait for a lock of another one."""
    kind = "postgresql" if server.database.engine.dialect.name == "postgresql" else "mysql"
    with server.database.read() as connection:
        return int(connection.execute(text(WAITING[kind])).scalar_one())


def meet(server: Running, row: str, *calls: Callable[[], Any]) -> list[Any]:
    """What these calls answer that all come to this row before any of them gets it."""
    with ThreadPoolExecutor(len(calls)) as pool:
        with server.database.engine.connect() as holder:
            holder.execute(text(f"SELECT * FROM {row} FOR UPDATE"))
            answers = [pool.submit(call) for call in calls]
            until(lambda: waiting(server) == len(calls), "they do not meet")
            holder.rollback()
        return [future.result(20) for future in answers]


def queue_of(server: Running, name: str) -> dict[str, Any]:
    response = server.http.post("/v1/queues", json={"name": name})
    data: dict[str, Any] = response.json()["data"]
    return data


def patches(server: Running, queue_id: str, **headers: str) -> list[Callable[[], Any]]:
    def patch(change: dict[str, int]) -> Any:
        return server.http.patch(f"/v1/queues/{queue_id}", json=change, headers=headers)

    return [lambda: patch({"weight": 7}), lambda: patch({"max_running": 5})]


def test_two_changes_of_a_queue_are_merged(server: Running) -> None:
    queue_id = queue_of(server, "merged")["queue_id"]
    answers = meet(server, f"taskmq_server_queues WHERE queue_id='{queue_id}'", *patches(server, queue_id))
    assert [response.status_code for response in answers] == [200, 200]
    now = server.http.get(f"/v1/queues/{queue_id}").json()["data"]
    assert (now["weight"], now["max_running"], now["revision"]) == (7, 5, 3)
    (stats,) = server.store.stats([queue_id])
    assert (stats.config.weight, stats.config.max_running) == (7, 5)


def test_concurrent_updates_of_one_revision_conflict(server: Running) -> None:
    queue_id = queue_of(server, "matched")["queue_id"]
    calls = patches(server, queue_id, **{"If-Match": '"1"'})
    answers = meet(server, f"taskmq_server_queues WHERE queue_id='{queue_id}'", *calls)
    assert sorted(response.status_code for response in answers) == [200, 412]


@pytest.mark.parametrize("kind", KINDS)
def test_a_late_change_does_not_undo_a_newer_one(kind: str, tmp_path: Path) -> None:
    with running(tmp_path, database_url=database(kind, tmp_path)) as server:
        queue_id = queue_of(server, "late")["queue_id"]
        with server.database.read() as connection:
            old = queue_rows.by_id(connection, server.environment, queue_id)
        assert old is not None
        assert server.http.patch(f"/v1/queues/{queue_id}", json={"weight": 9}).status_code == 200
        node = server.application.node
        node.remember(node.apply(old))
        assert server.store.stats([queue_id])[0].config.weight == 9
        cached_queue = node.remembered(server.environment, queue_id)
        assert cached_queue is not None
        assert cached_queue.settings.weight == 9


def test_concurrent_cancels_both_succeed(server: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    with Socket(server) as worker:
        worker.hello()
        server.submit("k")
        task_id = worker.take()["task_id"]
        ask = sessions.request_cancel

        def second(connection: Any, task_id: str, now: int, reason: str | None) -> None:
            monkeypatch.setattr(sessions, "request_cancel", ask)
            assert connection.execute(text("SELECT count(*) FROM taskmq_cancels")).scalar_one() == 0
            assert server.http.post(f"/v1/tasks/{task_id}/cancel", json={"reason": "first"}).status_code == 200
            connection.execute(insert(cancels).values(task_id=task_id, requested_at=now))

        monkeypatch.setattr(sessions, "request_cancel", second)
        assert server.http.post(f"/v1/tasks/{task_id}/cancel", json={"reason": "second"}).status_code == 200
        with server.database.read() as connection:
            assert sessions.cancel_requests(connection, [task_id])[task_id][1] == "first"


def test_concurrent_bootstraps_both_succeed(server: Running, tmp_path: Path) -> None:
    arguments = [
        "bootstrap",
        "--application",
        "crossed",
        "--namespace",
        "crossed",
        "--environment",
        "e",
        "--queue",
        "q",
    ]
    arguments += ["--output", str(tmp_path / "new.json"), "--database", server.settings.database_url]
    with ThreadPoolExecutor(1) as pool:
        with server.database.write() as connection:
            tenants.make_scope(connection, "crossed", "crossed", "e")
            future = pool.submit(CliRunner().invoke, command, arguments)
            until(lambda: waiting(server) or future.done(), "nothing happens")
        assert future.result(20).exit_code == 0, future.result().output


def test_token_is_not_rotated_during_revocation(server: Running, tmp_path: Path) -> None:
    with server.database.write() as connection:
        created = tenants.make_token(connection, server.environment, "old", [Grant("tasks:read")], None)
    arguments = ["token", "rotate", created.token_id, "--output", str(tmp_path / "new.json")]

    def rotate() -> Any:
        return CliRunner().invoke(command, [*arguments, "--database", server.settings.database_url])

    with ThreadPoolExecutor(1) as pool:
        with server.database.write() as connection:
            tenants.revoke_token(connection, created.token_id)
            future = pool.submit(rotate)
            until(lambda: waiting(server) or future.done(), "nothing happens")
        assert "is revoked or expired" in future.result(20).output
