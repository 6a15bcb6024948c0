"""An erasure drops no report that a worker with the hook ``aborted`` can still make."""

import pytest

from taskmq import App

pytestmark = pytest.mark.simulated


def deploy(url, refunds=None):
    """Return an app and its handler. With a list of ``refunds``, the app has the hook."""
    app = App(url)
    if refunds is not None:
        app.on("aborted")(lambda task: refunds.append(task.id))
    return app, app.task(name="remind", partition="acme")(lambda: None)


@pytest.fixture
def url(tmp_path):
    return f"sqlite:///{tmp_path}/tasks.db?synchronous=off"


def test_refund_is_made_although_another_worker_lacks_the_hook(url):
    refunds = []
    (app, remind), (other_app, _) = deploy(url, refunds), deploy(url)
    with app, other_app, app.worker(), other_app.worker():
        handle = remind.using(delay="1d").enqueue()
        assert other_app.customer("acme").erase().remaining == []
    assert refunds == [handle.id]


def test_refund_waits_for_the_next_worker_if_only_another_queue_is_served(url):
    refunds = []
    (app, remind), (other_app, _) = deploy(url, refunds), deploy(url)
    with app, other_app, other_app.worker(queues=["mail"]):
        handle = remind.using(delay="1d").enqueue()
        assert other_app.customer("acme").erase().remaining != []
        with app.worker():
            assert app.customer("acme").erase().remaining == []
    assert refunds == [handle.id]


def test_erasure_completes_after_a_deployment_has_removed_the_hook(url):
    (former_app, remind), (app, _) = deploy(url, refunds=[]), deploy(url)
    with former_app, app, app.worker():
        remind.using(delay="1d").enqueue()
        assert app.customer("acme").erase().remaining == []
        assert list(app.tasks()) == []
