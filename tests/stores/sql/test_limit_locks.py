"""Transactions wait for each other only at common limit keys (networked/limit_locks.py)."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager

import pytest

from taskmq import Limit
from taskmq._stores.sql.rows.limits import LimitRow
from tests.stores.factories import STORES
from tests.stores.scenarios.kit import Kit

TIMEOUT = 30


@pytest.fixture(params=["postgresql", "mariadb"])
def stores(request, tmp_path):
    """Yield a kit with a ready task at the key ``mail``, and a second store on its database."""
    factory, folder = STORES[request.param], tmp_path / uuid.uuid4().hex
    with Kit(factory, folder) as kit, closing(factory(kit.clock, folder)) as other:
        kit.enqueue("first", "second", limit=Limit("mail", 2))
        assert kit.claim(1) == ["first"]
        yield kit, other


@contextmanager
def hold_lock(store, lock):
    """Keep a transaction open after it has called ``lock``. Yield a thread pool, which outlives the transaction."""
    is_locked, may_commit = threading.Event(), threading.Event()

    def hold(session):
        assert not is_locked.is_set(), "the transaction was ended because it blocked another"
        lock(session)
        is_locked.set()
        assert may_commit.wait(TIMEOUT)

    with ThreadPoolExecutor(2) as threads:
        holder = threads.submit(store._engine.write, hold)
        try:
            assert is_locked.wait(TIMEOUT)
            yield threads
        finally:
            may_commit.set()
        holder.result()


def test_claim_does_not_wait_for_another_key(stores):
    kit, other = stores
    with hold_lock(other, lambda session: session.load_limits(["import"])) as threads:
        assert threads.submit(kit.claim, 1).result(8) == ["second"]


LOCKS = {
    "same key": lambda session: session.load_limits(["mail"]),
    "later key": lambda session: [session.load_limits([key]) for key in ("import", "mail")],
    "many keys": lambda session: session.load_limits([str(number) for number in range(1000)]),
    "lock of 1.2": lambda session: session.limit_rules(),
}


@pytest.mark.parametrize("lock", LOCKS)
def test_claim_waits_for_a_lock_that_covers_its_key(stores, lock):
    kit, other = stores
    with hold_lock(other, LOCKS[lock]) as threads:
        claim = threads.submit(kit.claim, 1)
        assert not wait([claim], 0.3).done
    assert claim.result() == ["second"]


def test_keys_in_opposite_orders_lose_no_update(stores):
    (kit, other), barrier, attempts = stores, threading.Barrier(2), []

    def occupy_slots(store, keys):
        def work(session):
            attempts.append(keys)
            rows = session.load_limits([keys[0]])[0]
            if attempts.count(keys) == 1:
                barrier.wait(TIMEOUT)
            rows |= session.load_limits([keys[1]])[0]
            session.write_limits({key: LimitRow(row.running + 1) for key, row in rows.items()}, [])

        store._engine.write(work)

    with ThreadPoolExecutor(2) as threads:
        list(threads.map(occupy_slots, (kit.store, other), ("ab", "ba")))
    assert (kit.limit("a"), kit.limit("b")) == ((2, 0), (2, 0))
    assert len(attempts) in (3, 4)

    def count_locks(store, key):
        return store._engine.write(lambda session: session.load_limits([key]) and len(session.locked_buckets))

    repeating_store = kit.store if attempts[-1] == "ab" else other
    assert [count_locks(repeating_store, key) for key in "abc"] == [2, 2, 1]
