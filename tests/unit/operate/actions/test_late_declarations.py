"""A task that becomes ready later does not undo the settings that a newer task has declared (model.md §6)."""

import pytest

from taskmq import App, Partition
from tests.stores.factories import IMPLEMENTATIONS, URLS


@pytest.mark.parametrize("store", IMPLEMENTATIONS)
@pytest.mark.parametrize("kind", ["delayed task", "step"])
def test_late_task_keeps_the_newer_weight(store, kind, tmp_path):
    with App(URLS[store](tmp_path)) as app:
        old, new = Partition("acme", weight=2), Partition("acme", weight=5)
        first = app.task(name="first", queue="first")(lambda: None)
        remind = app.task(name="remind")(lambda value=None: None)
        if kind == "step":
            app.start(remind.using(partition=old).step(first.step()))
        else:
            reminder = remind.using(partition=old, delay="1h").enqueue()
        remind.using(partition=new).enqueue()
        if kind == "step":
            with app.worker(queues=["first"]) as worker:
                assert worker.drain(30)
        else:
            reminder.run_now()
        (info,) = app.customer("acme", queue="default").info()
        assert (info.waiting, info.weight) == (2, 5)
