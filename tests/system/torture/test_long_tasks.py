"""The checks of the long-task workloads notice each violation, and the workloads survive a killed worker."""

from pathlib import Path
from typing import Any

import pytest

from tests.system.torture.cell import torment
from tests.system.torture.long_tasks import Findings

STEP = {"ref": "a", "step": 0}
GOOD: list[dict[str, Any]] = [
    {"kind": "enqueued", "ref": "a"},
    {"kind": "step", **STEP, "epoch": 2},
    {"kind": "stored", **STEP, "epoch": 2, "value": 2},
    {"kind": "step", **STEP, "epoch": 1},
    {"kind": "stored", **STEP, "epoch": 3, "value": 2},
    {"kind": "sent", "ref": "a"},
    {"kind": "finished", "ref": "a", "message": "a"},
    {"kind": "ledger", "booked": ["credit.1"]},
]


@pytest.mark.parametrize(
    ("event", "credit", "finding"),
    [
        (GOOD[0], "credit.1", None),
        (GOOD[0], "credit.2", "credit.2 was never booked"),
        ({"kind": "enqueued", "ref": "b"}, "credit.1", "b never finished"),
        ({"kind": "finished", "ref": "a", "message": None}, "credit.1", "the message of a was lost"),
        ({"kind": "step", **STEP, "epoch": 3}, "credit.1", "step 0 of a ran again after it was stored"),
        ({"kind": "stored", **STEP, "epoch": 4, "value": 1}, "credit.1", "step 0 of a has two values"),
        (GOOD[-1], "credit.1", "credit.1 was booked 2 times"),
    ],
)
def test_each_violation_is_found(event: dict[str, Any], credit: str, finding: str | None) -> None:
    findings = Findings([*GOOD, event], [credit])
    assert [*findings.lost(), *findings.repeated()] == ([finding] if finding else [])


def test_killed_worker_repeats_no_stored_step_and_no_credit(tmp_path: Path) -> None:
    verdict = torment("postgresql", ["kill-worker"], tmp_path, ["checkpoints", "credits"])
    assert verdict.passed, verdict
