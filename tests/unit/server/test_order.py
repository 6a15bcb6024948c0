"""Aging order over HTTP, and the columns behind it, on each database."""

from collections.abc import Iterator
from typing import Any

import pytest
from sqlalchemy import inspect, text
from sqlalchemy.exc import DBAPIError

from tests.support.waiting import until
from tests.unit.server.databases import KINDS, database
from tests.unit.server.kit import Running, Socket, running, token

SECOND = 1_000_000


@pytest.fixture(scope="module", params=KINDS)
def server(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    path = tmp_path_factory.mktemp("order")
    with running(
        path, database_url=database(request.param, path), request_rate=1e6, request_burst=10**6
    ) as started_server:
        yield started_server


@pytest.mark.parametrize("partition", [{}, {"partition": "!p"}], ids=["plain", "a run of a partition"])
def test_identical_claims_are_served_in_one_batch(
    tenant: Running, partition: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each gets as many as it asked for, in the queue's order, and holds its own; a run stays in one pair of hands."""
    pool = tenant.application.node.claims.pool
    monkeypatch.setattr(pool, "cycle", 60.0)  # no claim gets an empty response
    monkeypatch.setattr(pool, "per_conn_cycle", 100)
    with Socket(tenant) as first, Socket(tenant) as second, Socket(tenant) as third:
        workers = (first, second, third)
        for count, worker in enumerate(workers, 1):
            worker.hello()
            worker.say(type="claim", ref=1, queues=["initial"], n=2)
            until(lambda count=count: pool.pending == count)  # type: ignore[misc]
        items = [
            {"queue": "initial", "handler": "h", "payload": i, "idempotency_key": f"{i}", **partition} for i in range(5)
        ]
        assert tenant.http.post("/v1/tasks:batch", json={"items": items}).status_code == 200
        for worker, expected_payloads in zip(workers, ([0, 1], [2, 3], [4]), strict=True):
            tasks = worker.answer(1)["tasks"]
            worker.ref = 1
            assert [task["payload"] for task in tasks] == expected_payloads
            for task in tasks:
                assert worker.ask("start", **token(task))["type"] == "started"
                assert worker.ask("finish", **token(task), outcome="success")["type"] == "finished"


def due_ago(tenant: Running, task: dict[str, Any], seconds: float, other: dict[str, Any]) -> None:
    """Make the first task due the given time before the second."""
    with tenant.database.write() as connection:
        find = text("SELECT available_at FROM taskmq_tasks WHERE id=:id")
        at = connection.execute(find, {"id": other["task_id"]}).scalar_one() - int(seconds * SECOND)
        change = text("UPDATE taskmq_tasks SET available_at=:at WHERE id=:id")
        connection.execute(change, {"at": at, "id": task["task_id"]})


@pytest.fixture
def aging(tenant: Running) -> None:
    (queue,) = tenant.http.get("/v1/queues").json()["data"]["items"]
    assert tenant.http.patch(f"/v1/queues/{queue['queue_id']}", json={"order": "aging"}).is_success


@pytest.mark.usefixtures("aging")
@pytest.mark.parametrize(("ago", "first"), [(5, "B"), (269, "B"), (271, "A")])
def test_waiting_is_worth_a_priority_level_each_thirty_seconds(tenant: Running, ago: int, first: str) -> None:
    a, b = tenant.submit("A"), tenant.submit("B", priority=9)
    due_ago(tenant, a, ago, b)
    with Socket(tenant) as worker:
        worker.hello()
        order = [task["task_id"] for task in worker.claim(2)]
    names = {a["task_id"]: "A", b["task_id"]: "B"}
    assert names[order[0]] == first


def test_future_task_is_ineligible_at_any_priority(tenant: Running) -> None:
    a, _ = tenant.submit("A"), tenant.submit("B", priority=9, delay_ms=3_600_000)
    with Socket(tenant) as worker:
        worker.hello()
        assert [task["task_id"] for task in worker.claim(5)] == [a["task_id"]]


@pytest.mark.usefixtures("aging")
def test_equal_priorities_go_by_due_time_then_by_acceptance(tenant: Running) -> None:
    submitted = [tenant.submit(f"k{i}") for i in range(3)]
    due_ago(tenant, submitted[2], 1, submitted[0])
    due_ago(tenant, submitted[1], 0, submitted[0])
    with Socket(tenant) as worker:
        worker.hello()
        assert [task["task_id"] for task in worker.claim(3)] == [submitted[i]["task_id"] for i in (2, 0, 1)]


@pytest.mark.usefixtures("aging")
def test_retry_keeps_priority_and_recomputes_position(tenant: Running) -> None:
    created = tenant.submit("k", priority=4)
    with Socket(tenant) as worker:
        worker.hello()
        task = worker.take()
        worker.ask("finish", **token(task), outcome="retry", delay_ms=60_000)
    seen = tenant.task(created["task_id"])
    assert seen["priority"] == 4
    assert seen["available_at"] > created["available_at"]
    assert seen["dispatch_at"] > created["dispatch_at"]


COLUMNS = "seq, id, queue_id, state, available_at, max_attempts, created_at, handler, handler_id, body"
VALUES = "1000000000000000, 'x', 999999, 1, 5, 1, 0, 'h', 1, '{}'"


def test_row_without_priority_defaults_to_0(server: Running) -> None:
    with server.database.write() as connection:
        connection.execute(text(f"INSERT INTO taskmq_tasks({COLUMNS}) VALUES ({VALUES})"))
        row = connection.execute(text("SELECT priority, s1, s2 FROM taskmq_tasks WHERE id='x'")).one()
        connection.execute(text("DELETE FROM taskmq_tasks WHERE id='x'"))
    assert tuple(row) == (0, 9, 0)  # the sort keys of the lowest priority


@pytest.mark.parametrize("priority", [-1, 10])
def test_the_database_itself_refuses_a_priority_out_of_range(server: Running, priority: int) -> None:
    with pytest.raises(DBAPIError), server.database.engine.begin() as connection:
        connection.execute(text(f"INSERT INTO taskmq_tasks({COLUMNS}, priority) VALUES ({VALUES}, {priority})"))


@pytest.mark.parametrize("name", ["s1", "s2"])
def test_sort_keys_are_generated_and_read_only(server: Running, name: str) -> None:
    columns = {column["name"]: column for column in inspect(server.database.engine).get_columns("taskmq_tasks")}
    assert columns[name]["computed"]["persisted"]
    with pytest.raises(DBAPIError), server.database.engine.begin() as connection:
        connection.execute(text(f"INSERT INTO taskmq_tasks({COLUMNS}, {name}) VALUES ({VALUES}, 7)"))


def test_ready_index_matches_claim_order(server: Running) -> None:
    """An engine without partial indexes has the state in it."""
    indexes = {i["name"]: i["column_names"] for i in inspect(server.database.engine).get_indexes("taskmq_tasks")}
    line = [column for column in indexes["ix_taskmq_tasks_line"] if column != "state"]
    assert line == ["lane", "s1", "s2", "seq", "handler_id"]


def test_tables_have_comments_and_no_foreign_keys(server: Running) -> None:
    """Each table has a comment where the database knows comments, and so has each column of the server's own."""
    seen = inspect(server.database.engine)
    tables = [name for name in seen.get_table_names() if name.startswith("taskmq_")]
    assert len(tables) > 15
    assert not any(seen.get_foreign_keys(name) for name in tables)
    if server.settings.database_url.startswith("sqlite"):
        return  # it has no comments
    assert not [name for name in tables if not seen.get_table_comment(name)["text"]]
    described = {column["name"] for column in seen.get_columns("taskmq_tasks") if column["comment"]}
    assert {"seq", "state", "available_at", "dispatch_at", "s1", "s2", "due_at"} <= described
    server_tables = (
        "taskmq_applications",
        "taskmq_namespaces",
        "taskmq_environments",
        "taskmq_tokens",
        "taskmq_sessions",
    )
    assert not [(name, c["name"]) for name in server_tables for c in seen.get_columns(name) if not c["comment"]]
