"""The promises of scheduling hold under endless load with real workers."""

from dataclasses import replace
from itertools import cycle
from pathlib import Path

import pytest

from tests.system.simulation.endless_load import (
    KEYS,
    OTHER_WORK,
    Workload,
    aging_workload_of,
    deployment_of,
    mixed_customers_of,
    mixed_key_of,
    run,
    workload_of,
)
from tests.system.simulation.fairness_promises import CHECKS, MIXED_KEY_CHECKS

pytestmark = pytest.mark.simulated


def _check(workload: Workload, store: str, folder: Path, checks: tuple = CHECKS) -> None:
    run(workload, "memory://" if store == "memory" else f"sqlite:///{folder}/tasks.db?synchronous=off")
    assert len(workload.starts) >= workload.length
    violations = {check.__name__: text for check in checks if (text := next(check(workload), None))}
    assert violations == {}


@pytest.mark.parametrize("seed", range(8))
def test_promises_of_scheduling_hold(seed: int, tmp_path: Path) -> None:
    _check(workload_of(seed), "memory", tmp_path)


@pytest.mark.parametrize("seed", [1, 2, 13, 38])
def test_promises_hold_if_urgent_tasks_have_fewer_slots(seed: int, tmp_path: Path) -> None:
    workload = workload_of(seed)
    assert workload.key.n == 2
    for number, source in enumerate(workload.sources):
        source.seconds += number / 100  # the two slots never become free together by chance
        if source.kind == "urgent":
            source.limit = replace(source.limit, n=1)
    _check(workload, "memory", tmp_path)


@pytest.mark.parametrize(
    ("store", "seed"), [("memory", 0), ("memory", 1), ("memory", 2), ("sqlite", 4), ("sqlite", 11)]
)
def test_promises_hold_after_a_limit_has_changed(store: str, seed: int, tmp_path: Path) -> None:
    _check(deployment_of(seed), store, tmp_path)


@pytest.mark.parametrize("seed", range(4))
def test_promises_hold_for_mixed_customers(seed: int, tmp_path: Path) -> None:
    _check(mixed_customers_of(seed), "memory", tmp_path)


@pytest.mark.parametrize("seed", range(3))
def test_promises_hold_in_an_aging_queue_with_turns(seed: int, tmp_path: Path) -> None:
    _check(aging_workload_of(seed), "memory", tmp_path)


@pytest.mark.parametrize(("other_work", "key_kind", "slots"), list(zip(OTHER_WORK, cycle(KEYS), cycle([3, 8, 8]))))
def test_promises_hold_for_a_mixed_customer_at_a_key(
    other_work: str, key_kind: str, slots: int, tmp_path: Path
) -> None:
    _check(mixed_key_of(other_work, key_kind, slots), "memory", tmp_path, MIXED_KEY_CHECKS)


@pytest.mark.parametrize(("deployment", "seed"), [("setting", 0), ("operator", 1)])
def test_promises_hold_after_the_numbers_of_a_function_were_replaced(
    deployment: str, seed: int, tmp_path: Path
) -> None:
    _check(replace(deployment_of(seed), deployment=deployment, had_function=True), "memory", tmp_path)
