"""A server ends the holds of a job as a direct store does."""

from contextlib import closing

import pytest

from taskmq import TaskState
from taskmq.testing.clock import FakeClock
from tests.support.waiting import until
from tests.unit.operate.actions.parcel_shop import Shop
from tests.unit.server.suite import SteeredStore, stop_server


@pytest.fixture
def shop(tmp_path_factory):
    shop = Shop(SteeredStore(FakeClock(), tmp_path_factory.mktemp("holds")))
    with closing(shop.app):
        yield shop
    stop_server()


def test_failure_that_a_parent_handles_holds_nothing(shop):
    job = shop.start("child refund")
    with shop.app.worker(concurrency=2):  # drain() can return before the server has resumed the parent
        until(lambda: job.state() is TaskState.SUCCEEDED, "the job succeeds", 60)
    assert shop.stages == ["refund"]


def test_parent_behind_its_own_hold_fails_and_holds_until_it_is_cancelled(shop):
    job = shop.start("child both")
    with shop.app.worker(concurrency=1):
        until(lambda: job.state() is TaskState.FAILED, "the job fails", 60)
    shop.process.enqueue("7", "later")
    assert (shop.run(), job.state()) == ([], TaskState.FAILED)
    job.cancel()
    assert shop.run() == ["later"]
