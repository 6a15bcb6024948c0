"""A process whose clock is behind adds no delay when it enqueues a task again, and a retry keeps its delay."""

import time

import pytest

from taskmq.errors import OutcomeUnknown
from taskmq.outcome import Leave
from tests.stores.factories import rabbitmq_with_state
from tests.support.rabbitmq_server import GROUP

pytestmark = GROUP

HOUR = 3_600_000_000
DELAY = 0.3


def shift_clock(store, offset):
    """Change the clock of one store by ``offset`` microseconds."""
    previous_now = store.now
    store.now = lambda: previous_now() + offset


@pytest.mark.parametrize("jumps_after_claim", [False, True])
def test_task_with_a_crash_guard_is_ready_after_its_hand_back(kit, jumps_after_claim):
    kit.enqueue("A", max_attempts=1)
    shift_clock(kit.store, 0 if jumps_after_claim else -HOUR)
    kit.start(*kit.soon(1))
    shift_clock(kit.store, -HOUR if jumps_after_claim else 0)
    kit.hand_back("A")
    assert kit.soon(1) == ["A"]


def test_task_that_a_worker_leaves_to_others_is_ready(kit):
    kit.enqueue("A")
    shift_clock(kit.store, -HOUR)
    assert kit.soon(1) == ["A"]
    assert kit.settle("A", Leave("2", b"{}"))
    assert kit.soon(1) == ["A"]


def test_task_that_a_claim_does_not_accept_is_ready_for_other_claims(kit):
    kit.enqueue("A")
    shift_clock(kit.store, -HOUR)
    assert kit.claim(handlers=[("another", "")]) == []
    assert kit.soon(1) == ["A"]


@pytest.mark.parametrize("offset", [-HOUR, HOUR])
def test_retry_waits_for_its_delay(kit, offset):
    kit.enqueue("A")
    shift_clock(kit.store, offset)
    assert kit.soon(1) == ["A"]
    began = time.monotonic()
    kit.retry("A", delay=DELAY)
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - began >= DELAY


@pytest.mark.parametrize("delay", [0, DELAY])
@pytest.mark.parametrize("kit", [rabbitmq_with_state], ids=["sqlite"], indirect=True)
def test_repeated_enqueue_sends_an_unconfirmed_task_with_its_own_delay(kit, monkeypatch, delay):
    def fail_to_send(*_):
        raise OutcomeUnknown("the connection was lost")

    with monkeypatch.context() as patch:
        patch.setattr(kit.store, "_send", fail_to_send)
        with pytest.raises(OutcomeUnknown):
            kit.enqueue("A", key="k", delay=delay)
    shift_clock(kit.store, -HOUR)
    began = time.monotonic()
    assert kit.enqueue("B", key="k", delay=delay)[0].duplicate
    assert kit.soon(1) == ["A"]
    assert time.monotonic() - began >= delay
