"""The last release loses and reorders nothing in a queue with ``share`` and with the rates of partitions."""

from __future__ import annotations

from collections import defaultdict
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.releases.test_shared_limit_keys import Driver
from tests.releases.upgrade import ROLLBACK_RELEASES, ROOT, STORES, Deployment, extract
from tests.sizes import extended

pytestmark = extended


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize(("survivor", "order"), [("old", "strict"), ("new", "aging")])
def test_orders_hold_and_no_task_is_lost(store: str, survivor: str, order: str, tmp_path: Path) -> None:
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(ROLLBACK_RELEASES[-1], release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    url, random, time = STORES[store](tmp_path), Random(survivor), 0.0
    if store == "postgresql":
        Deployment("new", ROOT, url, tmp_path).run("taskmq", "migrate", "up", "--database", url)
    waiting_ids, order_of = defaultdict(list), {}
    with ExitStack() as stack:
        drivers = {"old": Driver(stack, release_folder, url), "new": Driver(stack, ROOT, url)}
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
