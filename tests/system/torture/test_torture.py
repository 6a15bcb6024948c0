"""A short ``make torture``: each kind of fault once, on the stores that handle it differently."""

from pathlib import Path

import pytest

from tests.support.work import require_starts
from tests.system.torture.cell import stage_incident, torment

MIN_STARTS = 50


@pytest.mark.parametrize(
    ("store", "faults"),
    [
        ("sqlite", ["kill-producer", "freeze"]),
        ("redis", ["restart", "kill-worker"]),
        ("postgresql", ["answers", "clock"]),
        ("server", ["restart"]),
        ("websocket", ["stall"]),
    ],
)
def test_no_fault_loses_repeats_or_reorders_work(tmp_path: Path, store: str, faults: list[str]) -> None:
    """All faults happen, and the history of producers and workers shows nothing wrong."""
    verdict = torment(store, faults, tmp_path)
    assert verdict.passed, verdict
    require_starts("torture", store, verdict.runs, MIN_STARTS)


@pytest.mark.parametrize(
    ("store", "incident"),
    [
        ("redis", "data-loss"),
        ("postgresql", "long-outage"),
        ("mariadb", "rejected-outcome"),
        ("postgresql", "few-connections"),
        ("mariadb", "few-connections"),
        ("redis", "few-connections"),
        ("redis-tls", "few-connections"),
        ("postgresql", "open-transaction"),
        ("mariadb", "open-transaction"),
        ("mariadb", "read-only"),
        ("redis-sentinel", "planned-failover"),
        ("redis-sentinel", "failover-after-restart"),
        ("redis-cluster", "planned-failover"),
        ("redis", "full-memory"),
        ("redis-cluster", "full-memory"),
        ("pgbouncer", "inbox"),
        ("redis", "inbox"),
        ("sqlite", "missing-code"),
        ("sqlite", "crashing-task"),
    ],
)
def test_workers_recover_from_incident(tmp_path: Path, store: str, incident: str) -> None:
    verdict = stage_incident(store, incident, tmp_path, outage=2.0)
    assert verdict.passed, verdict
