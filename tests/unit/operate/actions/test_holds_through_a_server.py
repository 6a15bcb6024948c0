"""A server ends the holds of a job as a direct store does."""

import time
from contextlib import closing

import pytest

from taskmq import TaskState
from taskmq._server import node
from taskmq.testing.clock import FakeClock
from tests.unit.operate.actions.parcel_shop import Shop
from tests.unit.server.suite import SteeredStore, stop_server


@pytest.fixture
def shop(tmp_path_factory, monkeypatch):
    """A shop whose server reacts to an ending later than an idle worker would find the queues empty."""
    react_to = node.react_to

    def react_slowly(store, task_ids):
        time.sleep(0.2)
        react_to(store, task_ids)

    monkeypatch.setattr(node, "react_to", react_slowly)
    monkeypatch.setattr(node, "MAX_REACTION_WAIT", 10)
    shop = Shop(SteeredStore(FakeClock(), tmp_path_factory.mktemp("holds")))
    with closing(shop.app):
        yield shop
    stop_server()


def test_failure_that_a_parent_handles_holds_nothing(shop):
    job = shop.start("child refund")
    assert (shop.run(), job.state()) == (["refund"], TaskState.SUCCEEDED)


def test_parent_behind_its_own_hold_fails_and_holds_until_it_is_cancelled(shop):
    job = shop.start("child both")
    with shop.app.worker(concurrency=1) as worker:  # the parent suspends itself before its child fails
        assert worker.drain(30)
    shop.process.enqueue("7", "later")
    assert (shop.run(), job.state()) == ([], TaskState.FAILED)
    job.cancel()
    assert shop.run() == ["later"]
