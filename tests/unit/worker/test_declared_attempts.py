"""Whose retry policy counts if the sender has a stub of the worker's handler."""

import time

import pytest

from taskmq import App, Retry

pytestmark = pytest.mark.simulated


@pytest.mark.parametrize(
    ("sender_attempts", "worker_attempts", "expected_attempts"),
    [(1, None, 1), (3, None, 3), (7, None, 7), (1, 4, 4)],
)
def test_only_a_declared_policy_replaces_declared_attempts(sender_attempts, worker_attempts, expected_attempts):
    def pay() -> None:
        raise TimeoutError

    with App("memory://") as app:
        sender = App("memory://")
        sender._store = app.store
        for owner, attempts in ((sender, sender_attempts), (app, worker_attempts)):
            owner.task(name="pay", **{"retry": Retry(max_attempts=attempts)} if attempts else {})(pay)
        handle = sender.handlers["pay"].enqueue()
        with app.worker():
            time.sleep(10)
        assert handle.info().max_attempts == expected_attempts >= handle.info().attempt > 0


def test_declared_attempts_do_not_change_the_digest_of_a_call():
    tasks = [
        App("memory://", retry=retry).task(name="pay", retry=Retry(max_attempts=3))(lambda: None)
        for retry in (None, Retry(max_attempts=3))
    ]
    assert tasks[0].message().body != tasks[1].message().body
    assert tasks[0].message().digest() == tasks[1].message().digest()
