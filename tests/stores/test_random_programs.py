"""Every store matches SQLite in memory on random programs of all operations."""

import os
from pathlib import Path

import pytest
from hypothesis import HealthCheck, Phase, settings
from hypothesis.stateful import run_state_machine_as_test

from taskmq._stores.redis.store import RedisStore
from taskmq._stores.sql.operations import due
from taskmq._stores.sql.statements.queue_ranking import QueueRanker
from tests.stores.busy_programs import busy_machine
from tests.stores.machine import StoreMachine
from tests.support.work import require_starts

EXAMPLES = os.environ.get("TASKMQ_EXAMPLES")
"""How many new programs to try. If it is unset, every run tries the same programs."""
MIN_STARTS_PER_PROGRAM = 5
PROGRAM_COUNTS = {"postgresql": 8, "mariadb": 8, "redis": 12, "redis-cluster": 8}
PROGRAM_COUNTS |= {"redis-nolua": 4, "redis-cluster-nolua": 4}
PROGRAM_COUNTS |= {"sqlite": 4}  # a file differs from the model only by its new connections


@pytest.mark.parametrize("store_name", PROGRAM_COUNTS)
def test_store_matches_sqlite(store_name: str, tmp_path: Path) -> None:
    _compare("random programs", store_name, PROGRAM_COUNTS[store_name], tmp_path)


@pytest.mark.parametrize("store_name", ["sqlite", "redis"])
def test_many_queue_claims_match_full_scan(store_name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Claims and maintenance that open only the queues with work find the same tasks as those that open all."""
    monkeypatch.setattr(RedisStore, "many", 1)
    monkeypatch.setattr(QueueRanker, "many", 1)
    monkeypatch.setattr(due, "FEW_QUEUES", 1)
    monkeypatch.setattr(StoreMachine, "_changes_customers", False)
    _compare("random programs with many queues", store_name, 5, tmp_path)


def _compare(check: str, store_name: str, program_count: int, folder: Path) -> None:
    machine, program_count = busy_machine(store_name, folder), int(EXAMPLES or program_count)
    run_state_machine_as_test(
        machine,
        settings=settings(
            max_examples=program_count,
            stateful_step_count=40,
            derandomize=EXAMPLES is None,
            report_multiple_bugs=False,
            suppress_health_check=list(HealthCheck),
            phases=[Phase.generate],  # shrinking a program exceeds the timeout, whose error would hide the difference
        ),
    )
    require_starts(check, store_name, machine.counts["starts"], MIN_STARTS_PER_PROGRAM * program_count)
    assert machine.counts["starts in orders of customers"] >= program_count
