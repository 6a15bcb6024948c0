"""The decisions of ``Authorizer`` for a token that is limited to one queue."""

from taskmq import App
from taskmq._server.authorization import Authorizer
from taskmq._server.permissions import Grant, Identity


def limited_authorizer(scope, store):
    return Authorizer(Identity("token", "app", "app", "ns", "env", "env", (Grant(scope, ["own"]),)), store)


def test_limited_token_cannot_filter_by_stored_text():
    assert limited_authorizer("tasks:read", None).stored_text("secret") is None


def test_access_check_follows_steps_that_steps_have_returned():
    with App("memory://") as app:
        inner = app.task(name="inner", queue="other")(lambda: None)
        middle = app.task(name="middle", queue="own")(lambda: inner.step())
        outer = app.task(name="outer", queue="own")(lambda: middle.step())
        handle = outer.enqueue()
        with app.worker(queues=["own"]) as worker:
            assert worker.drain(20)
        assert not limited_authorizer("tasks:manage", app.store).allows_steps(("tasks:manage",), handle.info())
