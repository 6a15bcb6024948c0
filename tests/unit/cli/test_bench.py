"""``taskmq bench`` measures a store and leaves no data behind."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

from taskmq.cli import bench_runner
from tests.unit.cli.project import URL, Taskmq, tasks

TABLES = ("tasks", "history", "queues", "flows", "keys", "locks", "workers")


def rows() -> dict[str, int]:
    with closing(sqlite3.connect("shop.db")) as connection:
        return {table: connection.execute(f"SELECT count(*) FROM taskmq_{table}").fetchone()[0] for table in TABLES}


def test_bench_reports_all_metrics_and_cleans_up(taskmq: Taskmq, shop: Path) -> None:
    """All measures give a figure above nothing; the store has exactly what it had before."""
    taskmq("enqueue", "shop.note", "--app", "shop", "--args", '["mine"]')
    before = rows()
    ran = taskmq("bench", "shop", "--tasks", "20", "--payload", "1000", "--concurrency", "2", "--json")
    (figures,) = ran.json
    assert (figures.pop("store"), figures.pop("tasks")) == (URL, 20)
    assert (figures.pop("payload"), figures.pop("concurrency")) == (1000, 2)
    assert figures.keys() == set(bench_runner.Measured._fields)
    assert all(value > 0 for value in figures.values())
    assert figures["latency_p99_ms"] >= figures["latency_p50_ms"]
    assert rows() == before
    assert [task.args for task in tasks()] == [["mine"]]


def test_bench_prints_table(taskmq: Taskmq, project: Path) -> None:
    ran = taskmq("bench", "--url", "memory://", "--tasks", "5")
    assert (ran.code, ran.err) == (0, "")
    assert [row[2] for row in ran.table] == ["tasks/s"] * 4 + ["ms"] * 2


def test_interrupted_bench_cleans_up(taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Ctrl-C in the middle is exit code 130, and what was enqueued for it is gone."""
    taskmq("enqueue", "shop.note", "--app", "shop", "--args", '["mine"]')
    before = rows()

    def interrupted(*_: object) -> float:
        raise KeyboardInterrupt

    monkeypatch.setattr(bench_runner, "_claim_settle", interrupted)
    ran = taskmq("bench", "shop", "--tasks", "5")
    assert (ran.code, ran.err) == (130, "taskmq: interrupted\n")
    assert rows() == before


def test_bench_reports_stalled_worker(taskmq: Taskmq, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bench_runner, "START_TIMEOUT", 0.0)
    ran = taskmq("bench", "--url", "memory://", "--tasks", "1")
    assert (ran.code, ran.err) == (1, "taskmq: a task was not started within 0 s; see taskmq doctor\n")


@pytest.mark.parametrize(
    ("arguments", "expected_error"),
    [
        (("--tasks", "0"), "0 is not in the range"),
        (("--payload", "1000000"), "1000000 is not in the range"),
        (("--concurrency", "x"), "'x' is not a valid integer"),
        ((), "no store is configured"),
    ],
)
def test_invalid_arguments_are_usage_errors(
    taskmq: Taskmq, project: Path, arguments: tuple[str, ...], expected_error: str
) -> None:
    ran = taskmq("bench", *arguments)
    assert (ran.code, ran.out, ran.err.count("\n")) == (2, "", 1)
    assert expected_error in ran.err
