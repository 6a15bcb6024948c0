"""A declared schedule continues under the alias of its renamed handler."""

import time

import pytest

from taskmq import App, current

pytestmark = pytest.mark.simulated


@pytest.fixture
def release(tmp_path):
    """Return a function that makes an app with a periodic handler. Its attribute ``ticks`` has all runs."""
    apps, ticks = [], []

    def make_app(name, /, *aliases, **schedule_options):
        apps.append(app := App(f"sqlite:///{tmp_path}/tasks.db?synchronous=off"))
        handler = app.task(name=name, aliases=list(aliases))(lambda: ticks.append(current().tick))
        app.every(10, **schedule_options)(handler)
        return app

    make_app.ticks = ticks
    yield make_app
    for app in apps:
        app.close()


def schedule_names(app):
    return [row.name for row in app.store.schedules(())]


def test_each_tick_runs_once_through_a_deployment_and_its_rollback(release):
    old, new = release("shop.bill"), release("billing.bill", "shop.bill")
    with old.worker():
        time.sleep(25)
        with new.worker():
            time.sleep(25)
    with new.worker():
        time.sleep(25)
    with old.worker():
        time.sleep(25)
    assert len(set(release.ticks)) == len(release.ticks) >= 9
    assert schedule_names(new) == ["shop.bill"]


def test_pause_stays_and_the_new_name_controls_the_schedule(release):
    old, new = release("shop.bill"), release("billing.bill", "shop.bill")
    old.schedule("shop.bill").pause()
    with new.worker():
        time.sleep(25)
        assert (release.ticks, new.schedule("billing.bill").info().status) == ([], "paused")
        new.schedule("billing.bill").resume()
        time.sleep(10)
    assert len(release.ticks) == 1
    new.schedule("billing.bill").delete()
    assert schedule_names(new) == []


def test_schedule_under_the_new_name_is_preferred(release):
    release("shop.bill").schedule("shop.bill").pause()
    release("billing.bill").schedule("billing.bill").info()
    with release("billing.bill", "shop.bill").worker():
        time.sleep(25)
    assert len(release.ticks) == 2


def test_schedule_with_its_own_name_or_one_from_run_time_is_not_taken_for_the_handlers(release):
    app = release("billing.bill", "shop.bill")
    app.schedule("shop.bill", app.ref("other", queue="other").message(), every="1d")
    named_app = release("reports.bill", "billing.bill", name="nightly")
    for each_app in (app, named_app):
        with each_app.worker():
            time.sleep(1)
    assert schedule_names(app) == ["billing.bill", "nightly", "shop.bill"]
