"""A short ``make torture``: each kind of fault once, on the stores that handle it differently."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sizes import extended
from tests.torture.cell import stage_incident, torment


@pytest.mark.parametrize(
    ("store", "faults"),
    [
        ("sqlite", ["kill-producer", "freeze"]),
        ("redis", ["restart", "kill-worker"]),
        ("postgresql", ["answers", "clock"]),
        pytest.param("server", ["restart"], marks=extended),
        pytest.param("websocket", ["stall"], marks=extended),
    ],
)
def test_no_fault_loses_repeats_or_reorders_work(tmp_path: Path, store: str, faults: list[str]) -> None:
    """All faults happen, and the history of producers and workers shows nothing wrong."""
    verdict = torment(store, faults, tmp_path)
    assert verdict.passed, verdict


@pytest.mark.parametrize(
    ("store", "incident"),
    [
        ("redis", "data-loss"),
        ("postgresql", "long-outage"),
        pytest.param("mariadb", "rejected-outcome", marks=extended),
        pytest.param("sqlite", "missing-code", marks=extended),
        pytest.param("sqlite", "crashing-task", marks=extended),
    ],
)
def test_workers_recover_from_incident(tmp_path: Path, store: str, incident: str) -> None:
    verdict = stage_incident(store, incident, tmp_path)
    assert verdict.passed, verdict
