"""Collect the conformance scenarios and turn them into tests that each run on a new store."""

import importlib
import inspect
import uuid
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

import pytest

from taskmq._stores.base import Store
from taskmq._utils import system
from tests.stores.scenarios.kit import Factory, Kit

Scenario = Callable[[Kit], None]

FAMILIES = (
    *(
        "enqueue",
        "idempotency",
        "debounce",
        "replacing",
        "delays",
        "order",
        "fairness",
        "turns",
        "partitions",
        "runs",
        "batches",
        "settle",
        "retries",
        "results",
        "failed_retention",
    ),
    *(
        "leases",
        "poison",
        "expiry",
        "cancel",
        "hold",
        "dead_letters",
        "gates",
        "queued",
        "rates",
        "limits",
        "key_rates",
        "key_turns",
        "customers",
        "mixed_tasks",
        "shares",
        "partition_rates",
        "budgets",
        "plans",
        "limit_control",
        "limit_rules",
        "parking",
        "missed",
        "partition_limits",
        "capabilities",
        "leaving",
        "progress",
        "stats",
        "watch",
        "inspect",
        "listings",
        "workers",
        "locks",
        "workflows",
        "steps",
        "checkpoints",
    ),
    *("control", "lifecycle", "schedules", "concurrency", "processes", "crowds", "endings"),
    *("customer_settings", "handler_pauses", "backlogs", "transfer", "narrow_reads", "transactions"),
)
"""The scenario families. Each is a module of this package."""

pytest.register_assert_rewrite(f"{__package__}.claimers", *(f"{__package__}.{family}" for family in FAMILIES))


class Skipped(Exception):
    """The scenario does not apply to this store; the message says why."""


def scenarios(families: Collection[str] = FAMILIES) -> dict[str, Scenario]:
    """Return the scenarios of the given families by name. Raise ValueError for an unknown family."""
    unknown = sorted(set(families) - set(FAMILIES))
    if unknown:
        raise ValueError(f"unknown scenario family: {', '.join(unknown)}; choose from {', '.join(FAMILIES)}")
    scenarios_by_name: dict[str, Scenario] = {}
    for family in (name for name in FAMILIES if name in families):
        module = importlib.import_module(f"{__package__}.{family}")
        for name, function in inspect.getmembers(module, inspect.isfunction):
            if function.__module__ == module.__name__ and not name.startswith("_"):
                assert name not in scenarios_by_name, f"two scenarios are named {name}"
                scenarios_by_name[name] = function
    return scenarios_by_name


def family_of(scenario: Scenario) -> str:
    """Return the name of the scenario's family."""
    return scenario.__module__.rpartition(".")[2]


def _has(store: Store, need: str) -> bool:
    """Return whether the store has a fact, or is ``durable`` or ``shared``."""
    return bool(getattr(store, f"is_{need}") if need in ("durable", "shared") else getattr(store.facts, need))


def run(scenario: Scenario, factory: Factory, folder: Path) -> None:
    """Run one scenario on a new store, in a new directory under ``folder``.

    Raises:
        Skipped: The store or the platform lacks something that the scenario needs.

    """
    store_folder = folder / f"q{uuid.uuid4().hex[:16]}"
    store_folder.mkdir()
    with Kit(factory, store_folder) as kit:
        for need in getattr(scenario, "needs", ()):
            if not _has(kit.store, need):
                raise Skipped(f"this store is not {need}")
        try:
            scenario(kit)
        except system.MissingFeature as error:
            raise Skipped(str(error)) from error


def conformance(
    factory: Factory,
    supports: Collection[str] | None = None,
    lacks: Collection[str] = (),
    limited: Collection[str] = (),
) -> dict[str, Callable[..., None]]:
    """Build pytest tests for a store.

    Args:
        factory: A function that takes a clock and a directory and opens the store.
        supports: The scenario families to run, or None for all of them.
        lacks: The needs that the store does not meet. Scenarios that need them are omitted.
        limited: Scenarios or families that the store cannot pass (``limitations/``). These are omitted too.

    Returns:
        Test functions by name: one per scenario, and one that checks ``lacks``.

    Raises:
        ValueError: ``supports`` or ``limited`` names an unknown family or scenario.

    """
    if unknown := sorted(set(limited) - set(scenarios()) - set(FAMILIES)):
        raise ValueError(f"limitations name scenarios that do not exist: {unknown}")
    tests = {
        f"test_{name}": _test(scenario, factory)
        for name, scenario in scenarios(FAMILIES if supports is None else supports).items()
        if not set(getattr(scenario, "needs", ())) & set(lacks) and not {name, family_of(scenario)} & set(limited)
    }
    tests["test_store_lacks_only_what_is_declared"] = _lacks_test(factory, lacks)
    return tests


def _test(scenario: Scenario, factory: Factory) -> Callable[..., None]:
    def test(tmp_path: Path) -> None:
        try:
            run(scenario, factory, tmp_path)
        except Skipped as skipped:
            pytest.skip(str(skipped))

    return _name_test(test, f"test_{scenario.__name__}", scenario.__doc__)


def _lacks_test(factory: Factory, lacks: Collection[str]) -> Callable[..., None]:
    def test(tmp_path: Path) -> None:
        def check(kit: Kit) -> None:
            has = [name for name in lacks if _has(kit.store, name)]
            assert has == [], f"scenarios are left out although the store is {', '.join(has)}"

        run(check, factory, tmp_path)

    return _name_test(test, "test_store_lacks_only_what_is_declared", "Nothing is left out that the store can do.")


def _name_test(test: Callable[..., None], name: str, doc: str | None) -> Callable[..., None]:
    function: Any = test
    function.__name__ = function.__qualname__ = name
    function.__doc__ = doc
    return test
