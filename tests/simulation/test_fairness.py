"""The promises of scheduling hold under endless load with real workers."""

from __future__ import annotations

import pytest

from tests.simulation.endless_load import run, workload_of
from tests.simulation.fairness_promises import CHECKS
from tests.sizes import size

pytestmark = pytest.mark.simulated


@pytest.mark.parametrize("seed", range(size(36, 180)))
def test_promises_of_scheduling_hold(seed: int) -> None:
    workload = run(workload_of(seed))
    assert len(workload.starts) >= workload.length
    violations = {check.__name__: text for check in CHECKS if (text := next(check(workload), None))}
    assert violations == {}
