"""Run the 80 test vectors of the claim rule on every store."""

import json
import uuid
from pathlib import Path
from typing import Any

import pytest

from taskmq._stores.redis.store import RedisStore
from taskmq._stores.sql.operations import many_queues
from taskmq._stores.sql.statements.queue_ranking import QueueRanker
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.stores.make_vectors import make_program
from tests.stores.vector_program import Program

PROGRAMS = json.loads((Path(__file__).parent / "vectors.json").read_text())
IN_PROCESS = ("memory", "sqlite")
"""One call a step; the others are told steps together, for an exchange with a server takes its time."""
CASES = [
    pytest.param(name, program, id=f"{name}-{program['name']}") for name in IMPLEMENTATIONS for program in PROGRAMS
]


@pytest.mark.parametrize(("name", "program"), CASES)
def test_claims_follow_the_rule(name: str, program: dict[str, Any], tmp_path: Path) -> None:
    _run(name, program, tmp_path)


@pytest.mark.parametrize("program", PROGRAMS[::16], ids=lambda program: program["name"])
@pytest.mark.parametrize("name", ["sqlite", "postgresql", "mariadb", "redis"])
def test_claims_that_open_few_queues_follow_the_rule(
    name: str, program: dict[str, Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The same holds where a claim opens no more queues than it takes tasks, as it does with very many queues."""
    monkeypatch.setattr(QueueRanker, "many", 1)
    monkeypatch.setattr(RedisStore, "many", 1)
    monkeypatch.setattr(many_queues, "EXTRA_QUEUES", 0)
    _run(name, program, tmp_path)


def test_vectors_are_the_results_of_the_reference() -> None:
    assert [make_program(seed) for seed in range(len(PROGRAMS))] == PROGRAMS


def _run(name: str, program: dict[str, Any], tmp_path: Path) -> None:
    clock = FakeClock()
    folder = tmp_path / uuid.uuid4().hex
    folder.mkdir()
    store = STORES[name](clock, folder)
    try:
        Program(program, store, clock, together=name not in IN_PROCESS).run()
        store.flush()
    finally:
        store.close()
