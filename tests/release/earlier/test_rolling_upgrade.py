"""The processes of the last release run alongside those of the checkout, and again after a rollback."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

import pytest

from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.driver import Driver
from tests.release.earlier.expectations import SECRETS
from tests.release.earlier.recordings import STORES, empty_store
from tests.release.earlier.upgrade import BATCH_SIZE, GROUPS, ROOT, TIMEOUT, Deployment, Upgrade, extract
from tests.support.waiting import until

LIMITS = {"slots": {"n": 2}, "rate": {"rate": "3/s"}, "budget": {"budget": "30/s", "cost": 10}}
"""The last two allow three starts in a second."""


@pytest.fixture(scope="module")
def package_folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("release")
    try:
        extract(LAST_RELEASE, folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    return folder


@pytest.fixture
def url(store: str, tmp_path: Path):
    with empty_store(store, tmp_path) as url:
        yield url


@pytest.mark.parametrize("store", STORES)
def test_upgrade_and_rollback_lose_repeat_and_reorder_no_task(store, url, package_folder, tmp_path):
    upgrade = Upgrade(url, package_folder, tmp_path)
    old, new = upgrade.old, upgrade.new
    options = ("--idle-poll", "10m") if store == "redis" else ()  # so the versions must wake each other's workers
    old.migrate()
    with ExitStack() as old_worker, ThreadPoolExecutor(1) as pool:
        old_worker.enter_context(old.worker(*options))
        producer = pool.submit(upgrade.enqueue, old)
        until(upgrade.calls, "the old worker runs no task", TIMEOUT)
        new.migrate()
        producer.result()
        upgrade.enqueue(new)
        upgrade.wait_for_all_tasks()
        with new.worker(*options):
            while {release for *_, release in upgrade.calls()[-BATCH_SIZE * len(GROUPS) :]} != {"old", "new"}:
                assert len(upgrade.keyed_ids) < 20, "the two workers never share a batch"
                upgrade.enqueue(old)
                upgrade.wait_for_all_tasks()
            upgrade.enqueue(old)
            old_worker.close()
            upgrade.wait_for_all_tasks()

    suspended_id = new.run("long_program")
    upgrade.enqueue(new)
    old.migrate()  # a deployment may run this command at every start
    result = " ".join(f"secret-{name}" for name in SECRETS)
    assert old.run("long_program", suspended_id) == f"{result} ['mail']"
    with old.worker():
        upgrade.wait_for_all_tasks()
    upgrade.check_calls()


@pytest.mark.parametrize(
    ("store", "survivor"), [("redis", "old"), ("redis", "new"), ("sqlite", "old"), ("postgresql", "new")]
)
def test_shared_limits_hold_and_no_parked_task_is_lost(store, survivor, url, package_folder, tmp_path):
    """The versions share keys with parked tasks, and then one of them finishes the work."""
    Deployment("new", ROOT, url, tmp_path).migrate()
    random = Random(survivor)
    keys, running, starts, time = {}, set(), {}, 0.0
    with ExitStack() as stack:
        drivers = {"old": Driver(stack, package_folder, url), "new": Driver(stack, ROOT, url)}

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
