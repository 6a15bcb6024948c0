"""The limit on reaping after a gap in a process's contact with the store, and the stores' support for it."""

from contextlib import closing

import pytest

from taskmq import App
from taskmq._stores.base import Claim, Extend, Maintain, Renewal
from taskmq._worker.services import outage_grace
from taskmq._worker.services.outage_grace import CLOCK_MARGIN, OutageGrace
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES

SECOND = 1_000_000
START = 1_800_000_000 * SECOND


class Process:
    """A process with the default lease, on a clock that the test moves."""

    def __init__(self, monkeypatch):
        self.seconds = 0.0
        monkeypatch.setattr(outage_grace, "monotonic", lambda: self.seconds)
        self.grace = OutageGrace(lease=30, interval=10)

    def contact(self, *times, store_ahead=0):
        for self.seconds in times:
            self.grace.record_contact(START + (self.seconds + store_ahead) * SECOND)

    def limit_at(self, seconds):
        self.seconds = seconds
        return (self.grace.reap_until() - START) / SECOND


@pytest.fixture
def process(monkeypatch):
    return Process(monkeypatch)


def test_process_with_regular_contact_reaps_up_to_the_present(process):
    process.contact(0, 10, 20)
    assert process.limit_at(29) == 29 + CLOCK_MARGIN / SECOND
    assert not process.grace.is_active


def test_call_sent_during_outage_reaps_only_what_expired_before_it(process):
    process.contact(0, 10)
    assert process.limit_at(55) == 10


def test_grace_period_ends_within_one_lease_after_the_outage(process):
    process.contact(0, 10, 3610, 3620)
    assert process.limit_at(3629) == 10
    assert process.limit_at(3631) > 3630


def test_time_in_second_outage_does_not_count_as_grace(process):
    process.contact(0, 100, 110, 200)
    assert process.limit_at(209) == 0
    process.contact(210)
    assert process.limit_at(211) == 110
    assert process.limit_at(221) > 220


def test_store_clock_that_jumps_forward_counts_as_outage(process):
    process.contact(0)
    process.contact(10, store_ahead=600)
    assert process.limit_at(11) == 0


def test_new_process_reaps_nothing_at_first(process):
    process.grace.protect_all(3)
    process.contact(0)
    assert process.limit_at(2) < 0 < process.limit_at(4)


@pytest.mark.parametrize("name", IMPLEMENTATIONS)
def test_store_reaps_only_leases_that_expired_by_the_limit(name, tmp_path):
    clock = FakeClock()
    with closing(STORES[name](clock, tmp_path)) as store, App("memory://") as app:
        app._store = store
        app.enqueue_many(app.ref("h").message(number) for number in range(2))

        def claim(**options):
            return store.claim(Claim(queues=["default"], limit=1, worker="w", **options)).deliveries

        (early,) = claim()
        clock.advance(10)
        (renewed_task,) = claim()
        store.extend(Extend(items=[Renewal(renewed_task, started=True)]))
        clock.advance(60)
        assert claim(reap_until=early.lease_until - 1) == []
        assert store.maintain(Maintain(reap_until=early.lease_until - 1)).reaped == 0
        assert store.maintain(Maintain(reap_until=early.lease_until)).reaped == 1
        (redelivered,) = claim(reap_until=early.lease_until)
        assert (redelivered.id, early.crashes, redelivered.crashes) == (early.id, 0, 1)
        assert store.extend(Extend(items=[Renewal(renewed_task, started=True)]))[0].lease_until is not None
