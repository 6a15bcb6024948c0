"""A process of the last release neither deletes a budget nor ignores one unnoticed."""

import pytest

from taskmq import App, Budget, Partition, QueueConfig
from taskmq._stores.values.customer_settings import CustomerSettings
from taskmq._worker.services.old_workers import check_budgets
from tests.release.earlier.upgrade import ROLLING_RELEASES, ROOT, STORES, Deployment, extract
from tests.support.waiting import until

BUDGET = Budget(1000, 60)


@pytest.fixture(scope="module")
def release_folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("release")
    try:
        extract(ROLLING_RELEASES[-1], folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    return folder


@pytest.mark.parametrize("store", STORES)
def test_pause_by_the_last_release_keeps_the_budget(store, release_folder, tmp_path):
    url = STORES[store](tmp_path)
    old_release = Deployment("old", release_folder, url, tmp_path)
    Deployment("new", ROOT, url, tmp_path).migrate()
    with App(url) as app:
        app.queue("default").configure(weight=2)
        app.customer("acme").configure(budget=BUDGET)
        for command in ("pause", "resume"):
            old_release.run("taskmq", "customer", command, "acme")
            assert app.store.customer_record("acme") == CustomerSettings(command == "pause", budget=BUDGET)
            assert [info.budget for info in app.customer("acme").info()] == [BUDGET]

        def settings():
            return [(info.weight, info.budget) for info in app.customer("acme").info()]

        app.ref("send", partition=Partition("acme", weight=4)).enqueue()
        assert settings() == [(4, BUDGET)]
        old_release.run("taskmq", "customer", "configure", "acme", "--weight", "7")
        app.ref("send", partition=Partition("acme", weight=5)).enqueue()
        assert settings() == [(7, BUDGET)]
        app.customer("acme").reset()
        assert (settings(), app.store.customer_record("acme")) == ([(5, None)], CustomerSettings())


@pytest.mark.parametrize("store", ["sqlite", "redis"])
def test_worker_of_the_last_release_that_starts_later_is_reported(store, release_folder, tmp_path, caplog):
    url = STORES[store](tmp_path)
    with App(url) as app:
        app.store.configure_queues({"default": QueueConfig(partition_budget=BUDGET)})
        with Deployment("old", release_folder, url, tmp_path).worker("--queues", "default=3"):
            until(lambda: app.store.workers() and app.queue("default").stats().config.weight == 3, timeout=40)
            check_budgets(app.store, is_leader=False)
        assert "which ignores the budgets of customers" in caplog.text
        assert ("has removed the partition_budget of queue default" in caplog.text) == (store == "redis")
        assert app.queue("default").stats().config == QueueConfig(weight=3, partition_budget=BUDGET)
        app.store.follow_apps({"default": QueueConfig()})  # the budget is still the app's, and not an operator's
        assert (app.store.restore_budgets(), app.queue("default").stats().config.partition_budget) == ([], None)


def test_budget_that_the_app_no_longer_declares_is_not_restored(release_folder, tmp_path):
    url = STORES["redis"](tmp_path)
    with App(url) as app:
        app.store.follow_apps({"default": QueueConfig(partition_budget=BUDGET)})
        Deployment("old", release_folder, url, tmp_path).run("taskmq", "queue", "configure", "default", "--weight", "3")
        app.store.follow_apps({"default": QueueConfig()})
        assert (app.store.restore_budgets(), app.queue("default").stats().config) == ([], QueueConfig(weight=3))
