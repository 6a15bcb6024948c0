"""The last release loses and reorders nothing in a queue with ``share`` and with the rates of partitions."""

from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.release.earlier.driver import Driver
from tests.release.earlier.upgrade import ROLLBACK_RELEASES, ROOT, STORES, Deployment, extract


def _start_drivers(stack: ExitStack, store: str, tmp_path: Path) -> dict[str, Driver]:
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(ROLLBACK_RELEASES[-1], release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    url = STORES[store](tmp_path)
    if store == "postgresql":
        Deployment("new", ROOT, url, tmp_path).run("taskmq", "migrate", "up", "--database", url)
    return {"old": Driver(stack, release_folder, url), "new": Driver(stack, ROOT, url)}


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("survivor", "order"), [("old", "strict"), ("new", "aging")])
def test_orders_hold_and_no_task_is_lost(store: str, survivor: str, order: str, tmp_path: Path) -> None:
    random, time = Random(survivor), 0.0
    waiting_ids, order_of = defaultdict(list), {}
    with ExitStack() as stack:
        drivers = _start_drivers(stack, store, tmp_path)
        drivers["new"].call(time, "share", order)

        def claim(driver: Driver) -> None:
            for task_id in driver.call(time, "claim", "a"):
                assert waiting_ids[order_of[task_id]].pop(0) == task_id

        for _ in range(250):
            time += 0.125
            name, customer, action = random.choice(list(drivers)), random.choice("xyz"), random.random()
            if action < 0.4:
                code, rate = f"{customer}{random.randrange(3)}", "1/s" if (name, customer) == ("new", "x") else None
                (task_id,) = drivers[name].call(time, "enqueue_in_order", customer, code, rate)
                waiting_ids[code].append(task_id)
                order_of[task_id] = code
            elif action < 0.7:
                claim(drivers[name])
            else:
                drivers[name].call(time, "finish")
        for driver in drivers.values():
            driver.call(time, "finish")
        while any(waiting_ids.values()):
            time += 1
            assert time < 300, f"tasks are left: {waiting_ids}"
            claim(drivers[survivor])
            drivers[survivor].call(time, "finish")


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("order", "slots"), [("strict", 100), ("aging", 2)])
def test_upgrade_and_rollback_starve_no_customer(store: str, order: str, slots: int, tmp_path: Path) -> None:
    random, customers, time = Random(1), {}, 0
    with ExitStack() as stack:
        drivers = _start_drivers(stack, store, tmp_path)
        drivers["old"].call(time, "share", order)
        for names in (["old"], ["old", "new"], ["new"], ["old"]):
            for customer in ["x", "y", None] * 10 * min(slots, 4):
                arguments = ("enqueue", "a", customer, 0, {"key": "key", "n": slots})
                customers[drivers[random.choice(names)].call(time, *arguments)[0]] = customer
            starts = Counter()
            for _ in range(25):
                time, driver = time + 1, drivers[random.choice(names)]
                driver.call(time, "finish", 5_000_000)
                starts.update(map(customers.pop, driver.call(time, "claim", "a")))
            for driver in drivers.values():
                driver.call(time, "finish", 5_000_000)
            assert min(starts[customer] for customer in ("x", "y", None)) > starts.total() / 6, (names, starts)


@pytest.mark.parametrize("store", STORES)
def test_last_release_enforces_a_plan_that_was_copied(store: str, tmp_path: Path) -> None:
    with ExitStack() as stack:
        drivers = _start_drivers(stack, store, tmp_path)
        drivers["new"].call(0, "configure", {"partition_max_running": 2, "partition_rate": "3/m"})
        for number, name in enumerate(["old"] * 5 + ["new"]):
            drivers[name].call(0, "enqueue_in_order", "x", f"order{number}", None)
        for time, name, start_count in [(1, "old", 2), (2, "new", 1), (3, "old", 0), (70, "old", 2)]:
            assert len(drivers[name].call(time, "claim", "a")) == start_count
            drivers[name].call(time, "finish")
