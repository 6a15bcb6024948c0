"""The bookkeeping of an attempt's journal when writes fail, and the choice among concurrent waits."""

import msgspec
import pytest

from taskmq import App, RequestRejected
from taskmq._jobs.long_tasks import journal as journal_module
from taskmq._jobs.long_tasks.entries import CURSOR, Entry
from taskmq._jobs.long_tasks.journal import Journal, Pending
from taskmq._jobs.long_tasks.runtime import Runtime
from taskmq._stores.base import Claim
from taskmq._worker.execution.long_tasks import _suspension
from taskmq.errors import InvalidArgument


@pytest.fixture
def app():
    with App("memory://") as memory_app:
        yield memory_app


@pytest.fixture
def journal(app):
    app.ref("long").enqueue()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    runtime = Runtime(lambda: app.store, lambda name, value: None)
    runtime.flush_within = lambda seconds, flushable: None  # the tests flush
    return Journal(runtime, delivery)


def test_rejected_checkpoint_does_not_count_towards_the_limits(app, journal, monkeypatch):
    def reject(delivery, values):
        raise InvalidArgument("rejected")

    monkeypatch.setattr(journal_module, "MAX_CHECKPOINTS", 1)
    with monkeypatch.context() as patch:
        patch.setattr(app.store, "save_checkpoints", reject)
        with pytest.raises(InvalidArgument, match="rejected"):
            journal.put("step:first", Entry(msgspec.Raw(b"1")))
    journal.put("step:second", Entry(msgspec.Raw(b"2")))
    assert app.store.load_checkpoints([journal.delivery.id])[0].keys() == {"step:second"}


@pytest.mark.parametrize("fails", [True, False])
def test_write_does_not_replace_a_cursor_that_moved_meanwhile(app, journal, monkeypatch, fails):
    key, save = f"{CURSOR}row", app.store.save_checkpoints

    def advance_during_write(delivery, values):
        journal.positions.advance(key, Entry(msgspec.Raw(b"222")))
        if fails:
            raise RequestRejected("rejected")
        return save(delivery, values)

    journal.positions.advance(key, Entry(msgspec.Raw(b"111")))
    with monkeypatch.context() as patch:
        patch.setattr(app.store, "save_checkpoints", advance_during_write)
        journal.flush_in_background()
    journal.flush_in_background()
    assert "222" in app.store.load_checkpoints([journal.delivery.id])[0][key]


def test_concurrent_sleeps_suspend_until_the_earliest_ends():
    assert _suspension([Pending((), delay) for delay in (5, 1, 9)]).delay == 1
