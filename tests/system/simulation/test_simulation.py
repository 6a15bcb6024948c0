"""Every promise holds for the fixed seeds, and a seed repeats exactly. ``make simulate`` runs new seeds."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.work import require_starts
from tests.system.pairs.features import FEATURES as PAIR_FEATURES
from tests.system.planted_faults.faults import FAULTS, Seed
from tests.system.simulation.features import FEATURES
from tests.system.simulation.jobs import AWAITED, RETRIES, STEP, STOPS, Job
from tests.system.simulation.operations import OPERATIONS
from tests.system.simulation.scenario import JOB_COUNT, scenario_of

SERVERS = {"redis": redis_server, "postgresql": postgres_server}
MIN_STARTS_PER_RUN = {"--programs": 5, "--jobs": 40, "--operation": 1}
REGRESSION_SEEDS = {
    159939179: "with prefetch=0, a batch takes the slot for which an urgent task was claimed",
    68028332: "an interrupted Celery task finishes while the store does not respond",
    996433155: "an outage delays the last write of a long task until its worker's grace period has ended",
    996435336: "an urgent task waits behind a suspended head whose limit key is paused",
    746457262: "a task that was asked to cancel returns during a long outage, and its events are not stored yet",
    137267472: "a child is cancelled between its parent's reads of its record and of the reported outcomes",
    783154172: "a partition whose head has an unknown handler gets all turns at a limit key",
    653949268: "a retry changes a task's arguments before its producer repeats a call whose response was lost",
    490834313: "a handler's thread ends just before the shutdown raises an exception in it",
    938653481: "outages delay the creation of a schedule until its time has passed",
    938654674: "an outage delays the last events of a task until its worker's grace period has ended",
    435585826: "a task waits in its order behind a task whose customer is at its maximum",
    77325560: "a task starts on the budget that a waiting task has returned",
    963064646: "a queue's first partition arrives with a delayed task, after another task was parked",
}


FAULT_SEEDS: dict[str, list[Seed]] = {}
for fault in FAULTS.values():
    if isinstance(fault.check, Seed):
        FAULT_SEEDS.setdefault(fault.check.case_id, []).append(fault.check)


def simulate(store: str, *arguments: str) -> str:
    """Run the simulation's command, and return its output. It needs its own process to instrument taskmq."""
    SERVERS.get(store, bool)()  # skips the test if the server is not installed
    command = [sys.executable, "-m", "tests.system.simulation", "--store", store, *arguments]
    process = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stdout + process.stderr
    run_count, start_count = map(int, re.search(r"(\d+) runs on .* (\d+) starts;", process.stdout).groups())
    kind = next((word for word in arguments if word in MIN_STARTS_PER_RUN), "--seeds")
    require_starts(f"simulation {kind}", store, start_count, run_count * MIN_STARTS_PER_RUN.get(kind, 10))
    return process.stdout


def test_promises_hold_for_the_first_seeds() -> None:
    simulate("memory", "--seeds", "0-19")


def test_promises_hold_for_the_seeds_that_have_found_bugs() -> None:
    simulate("memory", "--seeds", ",".join(map(str, REGRESSION_SEEDS)))


@pytest.mark.parametrize("seeds", FAULT_SEEDS.values(), ids=FAULT_SEEDS)
def test_promises_hold_for_the_seeds_of_planted_faults(seeds: list[Seed]) -> None:
    numbers = sorted({seed.number for seed in seeds})
    simulate(seeds[0].store, *seeds[0].options, "--seeds", ",".join(map(str, numbers)))


@pytest.mark.parametrize(
    ("store", "seeds"),
    [
        ("sqlite", "853582000"),  # a worker's audit hook runs inside a transaction of the store
        ("redis", "276290237"),  # the only task of a queue without workers has expired, and awaits its hook
        ("redis", "2842440"),  # a customer's only task waits for a limit in an aging queue
        ("sqlite", "97954718"),  # a task that kills its worker is claimed behind one that waits to run alone
        ("sqlite", "0-2"),
        ("redis", "0-3,9"),
        ("postgresql", "1-2"),
    ],
)
def test_promises_hold_on_real_stores(store: str, seeds: str) -> None:
    simulate(store, "--seeds", seeds)


@pytest.mark.parametrize(
    ("store", "seeds"),
    [("memory", "0-9"), ("sqlite", "0-2"), ("postgresql", "2")],
)
def test_generated_handlers_follow_the_replay_rule(store: str, seeds: str) -> None:
    simulate(store, "--programs", "--seeds", seeds)


@pytest.mark.parametrize(("store", "seed"), [("memory", "2"), ("sqlite", "2"), ("redis", "2"), ("postgresql", "3")])
def test_orders_hold_in_floods(store: str, seed: str) -> None:
    simulate(store, "--floods", "--seeds", seed)


@pytest.mark.parametrize(("store", "seeds"), [("memory", "0-5"), ("sqlite", "6"), ("redis", "7"), ("postgresql", "8")])
def test_rows_and_calls_share_their_orders(store: str, seeds: str) -> None:
    simulate(store, "--inbox", "--seeds", seeds)


@pytest.mark.parametrize(("store", "seeds"), [("memory", "0-2"), ("redis", "3,5")])
def test_charges_agree_with_the_meter(store: str, seeds: str) -> None:
    simulate(store, "--plans", "--seeds", seeds)


@pytest.mark.parametrize(("store", "seeds"), [("memory", "0-2"), ("redis", "3")])
def test_failures_stand_until_a_bulk_retry(store: str, seeds: str) -> None:
    simulate(store, "--outages", "--seeds", seeds)


@pytest.mark.parametrize(
    ("store", "seeds"),
    [
        ("memory", "0-9"),
        ("redis", "1-2"),
        ("postgresql", "2"),
        ("sqlite", "156,176"),  # a filter cancels a run and its only step in one transaction
    ],
)
def test_one_rule_holds_for_steps_and_children(store: str, seeds: str) -> None:
    simulate(store, "--jobs", "--seeds", seeds)


def test_first_seeds_stop_and_retry_mixed_jobs_by_every_route() -> None:
    jobs = [Job.of_seed(seed, number) for seed in range(10) for number in range(JOB_COUNT)]
    assert all(len(job.links) >= 3 and {STEP, AWAITED} <= set(job.links) for job in jobs)
    assert {job.route for job in jobs} == {*STOPS, *RETRIES}
    assert {job.level for job in jobs} >= {0, 1, 2, 3}
    assert any(job.route in STOPS and job.retentions[0]["retention"] == 0 for job in jobs)
    assert any(job.route in RETRIES and {"retention": 0, "failed_retention": 0} in job.retentions for job in jobs)


@pytest.mark.parametrize("name", OPERATIONS)
def test_promises_hold_whichever_store_call_fails(name: str) -> None:
    simulate("memory", "--operation", name)


@pytest.mark.parametrize("store", ["memory", "redis", "postgresql"])
def test_seed_repeats_exactly(store: str) -> None:
    """A seed has the same history in another process, after another seed, and when it is printed."""
    outputs = [simulate(store, "--digests", "--seeds", "2,4"), simulate(store, "--digests", "-v", "--seeds", "4")]
    first, second = [dict(re.findall(r"^--seeds (\d+) (\w+)$", output, re.MULTILINE)) for output in outputs]
    assert second["4"] == first["4"]
    assert first["2"] != first["4"]


def test_fixed_seeds_use_every_feature() -> None:
    separate_features = ("Inbox", "CustomerBudget")  # --inbox and test_partition_budget.py simulate these
    assert {feature.__name__ for feature in PAIR_FEATURES} <= {*FEATURES, *separate_features}
    specs = [spec for seed in (*range(20), *REGRESSION_SEEDS) for _, spec in scenario_of(seed, "sqlite").tasks]
    assert {name for spec in specs for name in spec.features} == set(FEATURES)
