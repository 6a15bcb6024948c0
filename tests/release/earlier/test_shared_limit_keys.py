"""While a release and this checkout share a key with parked tasks, its limit holds and either can finish the work."""

import os
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.release.earlier.driver import Driver
from tests.release.earlier.upgrade import ROLLBACK_RELEASES, ROOT, STORES, Deployment, extract

LIMITS = {"slots": {"n": 2}, "rate": {"rate": "3/s"}, "budget": {"budget": "30/s", "cost": 10}}
"""The last two allow three starts in a second."""


@pytest.mark.parametrize("store", STORES)
@pytest.mark.parametrize("survivor", ["old", "new"])
@pytest.mark.parametrize("release", ROLLBACK_RELEASES)
def test_limits_hold_and_no_parked_task_is_lost(release: str, store: str, survivor: str, tmp_path: Path) -> None:
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(release, release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    url, random = STORES[store](tmp_path), Random(os.environ.get("MIXED_SEED", survivor))
    if store == "postgresql":
        Deployment("new", ROOT, url, tmp_path).run("taskmq", "migrate", "up", "--database", url)
    keys, running, starts, time = {}, set(), {}, 0.0
    with ExitStack() as stack:
        drivers = {"old": Driver(stack, release_folder, url), "new": Driver(stack, ROOT, url)}

        def claim(driver: Driver, queue: str) -> None:
            for task_id in driver.call(time, "claim", queue):
                assert starts.setdefault(task_id, time) == time
                running.add(task_id)
            assert sum(keys[task_id] == "slots" for task_id in running) <= 2
            for key in ("rate", "budget"):
                assert sum(keys[task_id] == key and start > time - 1 for task_id, start in starts.items()) <= 3

        for step in range(300):
            if step % 10 == 0:
                driver = drivers[random.choice(list(drivers))]
            time += random.choice((0.015625, 0.0625))
            queue, key, action = random.choice("ab"), random.choice(list(LIMITS)), random.random()
            if action < 0.5:
                options = random.choice((None, "x", "y", "!z")), random.choice((0, 0, 5)), {"key": key, **LIMITS[key]}
                keys[driver.call(time, "enqueue", queue, *options)[0]] = key
            elif action < 0.85:
                claim(driver, queue)
            else:
                running.difference_update(driver.call(time, "finish"))
        for driver in drivers.values():
            running.difference_update(driver.call(time, "finish"))
        assert len(keys) - len(starts) > 30
        while len(starts) < len(keys):
            time += 0.25
            assert time < 120, (
                f"tasks are left at { ({key for task_id, key in keys.items() if task_id not in starts}) }"
            )
            for queue in "ab":
                claim(drivers[survivor], queue)
            running.difference_update(drivers[survivor].call(time, "finish"))
