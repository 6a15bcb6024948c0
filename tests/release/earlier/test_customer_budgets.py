"""A process of the last release keeps a customer's budget in Redis when it changes the customer."""

import pytest

from taskmq import App, Budget
from taskmq._stores.values.customer_settings import CustomerSettings
from tests.release.earlier.upgrade import ROLLING_RELEASES, STORES, Deployment, extract
from tests.support.sizes import extended

pytestmark = extended


def test_pause_by_the_last_release_keeps_the_budget(tmp_path):
    (release_folder := tmp_path / "release").mkdir()
    try:
        extract(ROLLING_RELEASES[-1], release_folder, "taskmq")
    except LookupError as error:
        pytest.skip(str(error))
    url, budget = STORES["redis"](tmp_path), Budget(1000, 60)
    old_release = Deployment("old", release_folder, url, tmp_path)
    with App(url) as app:
        app.queue("default").configure(weight=2)
        app.customer("acme").configure(weight=3, budget=budget)
        for command in ("pause", "resume"):
            old_release.run("taskmq", "customer", command, "acme")
            assert app.store.customer_record("acme") == CustomerSettings(command == "pause", weight=3, budget=budget)
            assert [info.budget for info in app.customer("acme").info()] == [budget]
