"""A task whose row was damaged by another program is set aside, and the other tasks continue."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq.errors import ConfigError
from taskmq.outcome import Ack
from taskmq.state import TaskState


def tamper(path: Path, statement: str, *values: object) -> None:
    """Change the database behind taskmq's back."""
    with closing(sqlite3.connect(path)) as connection:
        connection.execute(statement, values)
        connection.commit()


@pytest.mark.parametrize(
    "change",
    ["max_attempts='many'", "attempts='few'", "available_at='soon'", "expires_at='x'", "state=9", "state='x'"]
    + [f"{column}=x'ff'" for column in ("body", "code", "handler", "tags")],
)
def test_table_rejects_wrong_value_type(tmp_path: Path, change: str) -> None:
    path = tmp_path / "q.db"
    with App(f"sqlite:///{path}") as app:
        task_id = app.ref("h").enqueue().id
        with pytest.raises(sqlite3.IntegrityError):
            tamper(path, f"UPDATE taskmq_tasks SET {change} WHERE id=?", task_id)


@pytest.mark.parametrize("change", ["attempt_log='{garbage'", "attempt_log='[5]'", "tags='{garbage'", "progress='7'"])
@pytest.mark.parametrize("handler", ["good", "bad"])
def test_a_damaged_record_still_runs_and_can_be_listed(tmp_path: Path, change: str, handler: str) -> None:
    """What cannot be read of it counts as absent, and no other task notices."""
    path = tmp_path / "q.db"
    with App(f"sqlite:///{path}") as app:

        @app.task(name="good")
        def good(n: int) -> None: ...

        ids = [good.enqueue(n).id for n in range(4)]
        tamper(path, f"UPDATE taskmq_tasks SET handler=?, {change} WHERE id=?", handler, ids[1])
        assert len(list(app.tasks())) == 4
        with app.worker(concurrency=1) as worker:
            assert worker.drain(20)
        assert [app.get(i).state for i in (ids[0], *ids[2:])] == [TaskState.SUCCEEDED] * 3
        assert app.get(ids[1]).state == (TaskState.SUCCEEDED if handler == "good" else TaskState.RETRYING)


def test_a_damaged_body_is_dead_immediately_and_listed_with_the_reason(tmp_path: Path) -> None:
    """Arguments that cannot be read will not be readable at the next attempt either."""
    path = tmp_path / "q.db"
    with App(f"sqlite:///{path}") as app:

        @app.task(name="good")
        def good(n: int) -> None: ...

        ids = [good.enqueue(n).id for n in range(3)]
        tamper(path, "UPDATE taskmq_tasks SET body='{garbage' WHERE id=?", ids[1])
        assert app.get(ids[1]).error == "its stored arguments are damaged"
        with app.worker(concurrency=1) as worker:
            assert worker.drain(20)
        assert (app.get(ids[1]).state, app.get(ids[1]).reason) == (TaskState.FAILED, "arguments")
        assert app.get(ids[2]).state is TaskState.SUCCEEDED


def test_damaged_queue_settings_are_ignored(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with App(f"sqlite:///{path}") as app:
        app.queue("q").configure(weight=2, rate="5/s")
        app.queue("r").configure(weight=3)
        tamper(path, "UPDATE taskmq_queues SET config='{x', rate='{x' WHERE name='q'")
        assert [stats.config.weight for stats in app.store.stats()] == [1, 3]
        app.ref("h", queue="q").enqueue()
        assert len(app.store.claim(Claim(queues=["q"], limit=1, worker="w")).deliveries) == 1


def test_a_damaged_worker_row_hides_no_other(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    with App(f"sqlite:///{path}") as app, app.worker(queues="q", name="w1"):
        tamper(path, "INSERT INTO taskmq_workers VALUES ('w0', 'default', '{x', ?)", 1 << 60)
        assert "w1" in [worker.id for worker in app.store.workers()]


def test_another_namespace_cannot_settle_a_delivery(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/q.db"
    own_store, other = open_store(url), open_store(url, namespace="other")
    App(url).ref("h").enqueue()
    (delivery,) = own_store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    settle = Settle(items=[Settlement(delivery, Ack())])
    assert other.settle(settle) == [False]
    assert own_store.settle(settle) == [True]


def test_a_database_from_before_the_first_release_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "q.db"
    App(f"sqlite:///{path}").store.close()
    tamper(path, "UPDATE taskmq_schema SET version=1")
    with pytest.raises(ConfigError, match="first release"):
        open_store(f"sqlite:///{path}")
