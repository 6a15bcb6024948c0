"""A partition's rate (model.md §6) holds together with a limit, with real workers in simulated time."""

import time
from pathlib import Path
from random import Random

import pytest

from taskmq import InvalidArgument, Limit, Partition, Rate
from taskmq._rules import claim
from tests.system.simulation.shop import Shop

pytestmark = pytest.mark.simulated

PLAN = Partition("plan", rate="10/m")
LIMITS = {"no limit": None, "slots": Limit("provider", 2), "rate": Limit("provider", rate="2/s")}


def _most_starts_in_a_minute(shop: Shop) -> int:
    times = [at for at, _, _ in shop.runs["plan"]]
    return max(sum(start <= at < start + 59.9 for at in times) for start in times)


def _check_plan(shop: Shop, limit: Limit | None, orders: int) -> None:
    shop.add("plan", 200, 1, partition=PLAN, limit=limit, orders=orders)
    shop.add("other", 500, 1, limit=limit)
    with shop.workers(3 if limit else 2):
        time.sleep(175)
    assert (len(shop.runs["plan"]), _most_starts_in_a_minute(shop)) == (30, 10)
    assert len(shop.runs["other"]) > 280


@pytest.mark.parametrize("orders", [0, 20])
@pytest.mark.parametrize("limit", LIMITS)
def test_plan_gets_its_rate_and_the_provider_stays_in_use(limit: str, orders: int) -> None:
    _check_plan(Shop(share="starts"), LIMITS[limit], orders)


def test_plan_gets_its_rate_on_sqlite(tmp_path: Path) -> None:
    _check_plan(Shop(f"sqlite:///{tmp_path}/tasks.db?synchronous=off"), LIMITS["slots"], 20)


def test_no_tokens_collect_behind_a_paused_key() -> None:
    shop = Shop()
    shop.add("plan", 100, 0.1, partition=PLAN, limit=LIMITS["slots"])
    shop.app.limit("provider").pause()
    with shop.workers(4):
        time.sleep(300)
        shop.app.limit("provider").resume()
        time.sleep(100)
    assert (len(shop.runs["plan"]), _most_starts_in_a_minute(shop)) == (20, 10)


@pytest.mark.parametrize("orders", [0, 100])
@pytest.mark.parametrize("limit", ["slots", "rate"])
def test_backlog_is_parked_at_most_twice_for_each_start(
    limit: str, orders: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    parked_codes, park = [], claim.Queue._park

    def count_parking(queue: claim.Queue, flow: claim.Flow) -> None:
        park(queue, flow)
        parked_codes.extend([] if flow.is_stalled else [flow.code])

    monkeypatch.setattr(claim.Queue, "_park", count_parking)
    shop = Shop()
    shop.add("plan", 1000, 1, partition=PLAN, limit=LIMITS[limit], orders=orders)
    shop.add("other", 700, 1, limit=LIMITS[limit])
    with shop.workers(4):
        time.sleep(295)
    assert len(shop.runs["plan"]) == 50
    assert 0 < parked_codes.count("plan") <= (orders or 1000) + 100  # once in full, before the rate is first reached


def _is_at_rate(rate: Rate, ages: list[float]) -> bool:
    """Return whether starts of these ages leave no token. A window may count a start for one time slot longer."""
    if rate.burst == 1:
        return min(ages) < rate.per / rate.count
    return sum(age < 1.1 * rate.per for age in ages) >= rate.count


@pytest.mark.parametrize("seed", range(6))
def test_customer_is_reported_at_its_plan_only_when_it_is(seed: int) -> None:
    random, rate = Random(seed), [Rate.window(5, 20), Rate(count=1, per=4, burst=1)][seed % 2]
    shop = Shop(partition_rate=rate, partition_max_running=2)
    limit, last_tasks = list(LIMITS.values())[seed % 3], {}
    for code, seconds in {"quick": 0.3, "slow": 13, "other": random.choice([2, 6])}.items():
        shop.add(code, 60, seconds, limit=limit, orders=random.choice([0, 20]))
        last_tasks[code] = shop.job.using(partition=code, limit=limit).enqueue(code, 1, 60)
    report_count = 0
    with shop.app, shop.app.worker(concurrency=random.choice([2, 8]), prefetch=0):
        for _ in range(70):
            time.sleep(1.37)
            for code, handle in last_tasks.items():
                info, text = shop.app.partition("default", code).info(), shop.app.why(handle.id)
                runs = [(time.monotonic() - shop.began_at - at, seconds) for at, seconds, _ in shop.runs[code]]
                if info.waits_for_rate or info.blocked_until or f"customer {code} has reached its rate" in text:
                    report_count += 1
                    assert _is_at_rate(rate, [age for age, _ in runs]), text
                if "max_running=2" in text:
                    report_count += 1
                    assert sum(age < seconds + 0.1 for age, seconds in runs) == 2, text
    assert report_count


def test_why_names_the_rate() -> None:
    shop = Shop()
    shop.add("plan", 10, 0.1, partition=PLAN)
    last_task = shop.job.using(partition=PLAN).enqueue("plan", 0, 10)
    with shop.workers(2):
        time.sleep(5)
        assert "its customer plan has reached its rate of 10 in 60 s" in shop.app.why(last_task.id)


@pytest.mark.parametrize(("code", "rate"), [("a", "fast"), ("a", "0/m"), ("a", 10), ("!a", "10/m")])
def test_invalid_rate_is_rejected(code: str, rate: object) -> None:
    with pytest.raises(InvalidArgument, match="rate"):
        Partition(code, rate=rate)
    with pytest.raises(InvalidArgument, match="rate"):
        Shop().app.partition("default", code).configure(rate=rate)
