"""The promises of ``share="time"`` (model.md §10) hold with real workers in simulated time."""

import time
from pathlib import Path

import pytest

from taskmq import Limit, Partition, Rate
from tests.system.simulation.shop import Shop

pytestmark = pytest.mark.simulated

KEY = {"limit": Limit("key", 4)}
RATED_KEY = {"limit": Limit("key", 4, rate="1000/s")}
LOADS = {  # the workers' slots, the number of slow customers, their options, and those of the quick customer
    "one slow customer": ((4,), 1, {}, {}),
    "more customers than slots": ((4,), 8, {}, {}),
    "one slot": ((1,), 2, {}, {}),
    "two workers": ((2, 2), 2, {}, {}),
    "weight 2": ((4,), 6, {}, {"partition": Partition("quick", 2)}),
    "slow unpartitioned tasks": ((4,), 1, {"partition": None}, {}),
    "quick unpartitioned tasks": ((4,), 2, {}, {"partition": None}),
    "orders": ((4,), 2, {"orders": 10}, {"orders": 10}),
    "key": ((12,), 2, KEY, KEY),
    "key with an unused rate": ((12,), 2, RATED_KEY, RATED_KEY),
    "key and orders": ((12,), 6, KEY | {"orders": 10}, KEY | {"orders": 10}),
}


def _part_of_fair_time(shop: Shop, load: str) -> float:
    slots, slow_count, slow_options, quick_options = LOADS[load]
    weight = 2 if load == "weight 2" else 1
    fair_slots = min(4, sum(slots)) * weight / (weight + slow_count)
    seconds = 60 * weight / fair_slots
    for number in range(slow_count):
        shop.add(f"slow{number}", 90, 1.5, **slow_options)
    shop.add("quick", 600 * weight, 0.15, **quick_options)
    with shop.workers(*slots):
        time.sleep(seconds)
    return shop.used_slots("quick", seconds / 4, seconds) / fair_slots


@pytest.mark.parametrize("load", LOADS)
def test_backlogs_share_time(load: str) -> None:
    assert 0.85 < _part_of_fair_time(Shop(), load) < 1.15


def test_backlogs_share_time_on_sqlite(tmp_path: Path) -> None:
    assert 0.85 < _part_of_fair_time(Shop(f"sqlite:///{tmp_path}/tasks.db?synchronous=off"), "orders") < 1.15


@pytest.mark.parametrize("load", ["orders", "key"])
def test_backlogs_share_time_in_an_aging_queue(load: str) -> None:
    assert 0.85 < _part_of_fair_time(Shop(order="aging"), load) < 1.15


def test_backlogs_that_share_starts_do_not_share_time() -> None:
    assert _part_of_fair_time(Shop(share="starts"), "one slow customer") < 0.25


@pytest.mark.parametrize("slow_count", [1, 32])
def test_quick_customer_gets_its_time_if_other_tasks_take_100_times_longer(slow_count: int) -> None:
    shop, fair_slots = Shop(), 8 / (1 + slow_count)
    for number in range(slow_count):
        shop.add(f"slow{number}", 100, 1)
    shop.add("quick", 4000, 0.01)
    with shop.workers(8):
        time.sleep(seconds := 32 / fair_slots)
    assert 0.85 < shop.used_slots("quick", seconds / 3, seconds) / fair_slots < 1.15


def test_slow_tasks_elsewhere_cost_no_turns_at_a_key() -> None:
    shop = Shop()
    shop.add("a", 400, 0.4, **KEY)
    shop.add("b", 700, 0.4, **KEY)
    with shop.workers(16):
        for _ in range(15):
            shop.add("export", 1, 15, partition="a")
            time.sleep(4)
    assert 1.7 < shop.used_slots("a", 25, 60) < 2.3


# ── customers that vary over time ──

SMALL_CUSTOMERS = {"partition": {"partition": "small"}, "unpartitioned": {"partition": None}}
SMALL_CUSTOMERS["key"] = SMALL_CUSTOMERS["partition"] | KEY


def _neighbour_time_after_export(kind: str, idle_seconds: float) -> float:
    """Return a neighbour's time until ten quick tasks after an export have started, relative to the export."""
    shop, options = Shop(), SMALL_CUSTOMERS[kind]
    shop.app.partition("default", "small").configure(weight=1)
    with shop.app.worker(concurrency=1):
        shop.job.using(**options).enqueue("export", 100, 0).result(200)
    time.sleep(idle_seconds)
    shop.add("neighbour", 300, 1, limit=options.get("limit"))
    shop.add("quick", 10, 0.1, **options)
    with shop.workers(8 if kind == "key" else 4):
        time.sleep(80)
    last_start = shop.runs["quick"][9][0]
    return shop.used_slots("neighbour", 0, last_start) * last_start / 100


@pytest.mark.parametrize("kind", SMALL_CUSTOMERS)
def test_time_is_charged_once(kind: str) -> None:
    assert _neighbour_time_after_export(kind, 0) < (1.5 if kind == "key" else 1.15)


@pytest.mark.parametrize("kind", SMALL_CUSTOMERS)
def test_export_is_not_charged_after_an_idle_day(kind: str) -> None:
    assert _neighbour_time_after_export(kind, 86_400) < 0.15


@pytest.mark.parametrize(
    "options", [{"orders": 1}, {"partition": "!order"}, {"partition": Partition("slow", max_running=1)}], ids=str
)
def test_customer_below_its_share_is_not_held_back(options: dict) -> None:
    shop = Shop()
    for number in range(6):
        shop.add(f"busy{number}", 150, 0.5)
    shop.add("slow", 30, 5, **options)
    with shop.workers(8):
        time.sleep(60)
    assert shop.used_slots("slow", 10, 60) > 0.85


@pytest.mark.parametrize("kind", SMALL_CUSTOMERS)
def test_urgent_tasks_do_not_change_the_share_of_ordinary_ones(kind: str) -> None:
    shop, options = Shop(), SMALL_CUSTOMERS[kind]
    shop.add("exports", 200, 2, **options)
    shop.add("neighbour", 200, 2, limit=options.get("limit"))
    with shop.workers(8 if kind == "key" else 4):
        for _ in range(160):
            shop.add("pings", 2, 0.001, priority=5, **options)
            time.sleep(0.5)
    assert 0.85 < shop.used_slots("exports", 20, 80) / 2 < 1.15


@pytest.mark.parametrize("rate", ["5/s", "200/m", Rate(count=5, burst=1), Rate(count=5, burst=50)], ids=str)
def test_customers_share_starts_while_the_queue_is_at_its_rate(rate: str) -> None:
    shop = Shop(rate=rate)
    shop.add("quick", 600, 0.01)
    shop.add("slow", 600, 1)
    with shop.workers(8):
        time.sleep(100)
    quick_count, slow_count = (sum(at > 19 for at, _, _ in shop.runs[name]) for name in ("quick", "slow"))
    assert 0.85 < slow_count / quick_count < 1.15


@pytest.mark.parametrize("rate", ["100/s", Rate(count=1000, burst=4)], ids=str)
def test_unused_rate_of_the_queue_does_not_change_the_shares(rate: str) -> None:
    assert 0.85 < _part_of_fair_time(Shop(rate=rate), "one slow customer") < 1.15


@pytest.mark.parametrize("rate", [None, "2/s"])
def test_stream_of_new_customers_does_not_starve_a_backlog(rate: str | None) -> None:
    shop = Shop(rate=rate)
    shop.add("backlog", 200, 1)
    with shop.workers(4):
        for number in range(300):
            shop.add("new", 1, 1, partition=f"new{number}")
            while number - len(shop.runs["new"]) > 3:
                time.sleep(0.1)
    assert len(shop.runs["backlog"]) >= 15


def test_why_names_the_time_that_a_customer_has_used() -> None:
    shop = Shop()
    with shop.workers(1):
        shop.job.using(partition="small").enqueue("export", 100, 0).result(200)
        shop.add("neighbour", 20, 10)
        handles = [shop.job.using(partition=code).enqueue(code, 1, 0) for code in ("small", "neighbour")]
        time.sleep(1)
        assert "its customer small has used 95 s more than its share" in shop.app.why(handles[0].id)
        assert "than its share" not in shop.app.why(handles[1].id)


def test_call_of_a_batch_handler_is_charged_once() -> None:
    shop, calls = Shop(), []

    @shop.app.batch(size=10, wait=0.01)
    def index(numbers: list[int]) -> None:
        calls.append(numbers)
        time.sleep(1)

    shop.app.enqueue_many([index.using(partition="!batches").message(number) for number in range(400)])
    shop.add("neighbour", 100, 1)
    with shop.workers(1):
        time.sleep(60)
        assert 26 <= len(calls) <= 34
