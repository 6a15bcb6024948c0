"""Every store matches the memory model on random programs of all operations."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from taskmq.testing.clock import FakeClock
from taskmq.testing.machine import machine
from taskmq.transport.base import Store
from taskmq.transport.redis.transport import RedisTransport
from taskmq.transport.registry import open_store
from taskmq.transport.sql.operations import due
from taskmq.transport.sql.statements.queue_ranking import QueueRanker
from tests.sizes import size
from tests.stores import STORES

EXAMPLES = os.environ.get("TASKMQ_EXAMPLES")
"""How many programs to try; unset, the same every time, so that a failure is the change's and not the day's."""


def test_sqlite_matches_memory_model() -> None:
    _compare_sqlite(200)


def _compare_sqlite(examples: int) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm" if os.path.isdir("/dev/shm") else None) as folder:
        template = Path(folder) / "template.db"
        open_store(f"sqlite:///{template}?synchronous=off").close()
        count = iter(range(10**9))

        def opened(clock: FakeClock) -> Store:
            path = Path(folder) / f"{next(count)}.db"
            shutil.copy(template, path)
            return open_store(f"sqlite:///{path}?synchronous=off", clock=clock)

        _compare(opened, examples)


@pytest.mark.parametrize(("name", "examples"), [("postgresql", 30), ("mariadb", 10)])
def test_sql_server_matches_memory_model(name: str, examples: int) -> None:
    count = iter(range(10**9))
    _compare(lambda clock: STORES[name](clock, Path(f"program{next(count)}")), examples)


@pytest.mark.parametrize(
    ("name", "examples"),
    [
        *(("redis", 100), ("redis-nolua", 30)),
        *(("redis-cluster", 30), ("redis-cluster-nolua", 10)),
    ],
)
def test_redis_matches_memory_model(name: str, examples: int) -> None:

    def fresh(clock: FakeClock) -> Store:
        store = STORES[name](clock, Path("random"))
        store.flush()
        return store

    _compare(fresh, examples, apart="cluster" in name)


def test_many_queue_claims_match_full_scan(monkeypatch: pytest.MonkeyPatch) -> None:
    """Claims and housekeeping that open only queues which have something find what those find that ask all."""
    monkeypatch.setattr(RedisTransport, "many", 1)
    test_redis_matches_memory_model("redis", 40)
    monkeypatch.setattr(QueueRanker, "many", 1)
    monkeypatch.setattr(due, "FEW_QUEUES", 1)
    _compare_sqlite(40)


def _compare(opener: Callable[[FakeClock], Store], examples: int = 200, *, apart: bool = False) -> None:
    run_state_machine_as_test(
        machine(opener, apart=apart),
        settings=settings(
            max_examples=int(EXAMPLES or size(examples // 8, examples)),
            stateful_step_count=40,
            derandomize=EXAMPLES is None,
            phases=[Phase.generate],  # shrinking a program exceeds the timeout, whose error would hide the difference
        ),
    )
