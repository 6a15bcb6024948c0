"""The index of failed tasks by customer on Redis and Redis Cluster, also alongside workers of version 2.0."""

from contextlib import contextmanager

import pytest
from msgspec.structs import replace

from taskmq._model.queue import Partition
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement
from taskmq._stores.redis.failure_index import _hash_of
from taskmq._stores.redis.open import open_url
from taskmq.outcome import Dead
from taskmq.testing.clock import FakeClock
from tests.stores.redis.helpers import admin, message, own_server
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import redis_server


@pytest.fixture(params=["server-on", "server-off", "cluster-on"])
def store(request, tmp_path):
    kind, lua = request.param.split("-")
    server = redis_server() if kind == "server" else redis_cluster()
    store = open_url(server.url(f"{tmp_path.name}:", lua=lua), clock=FakeClock())
    yield store
    store.flush()
    store.close()


def fail_ready_tasks(store):
    store._clock.advance(1)
    deliveries = store.claim(Claim(queues=["q"], limit=100, worker="w")).deliveries
    store.settle(Settle(items=[Settlement(delivery, Dead("down")) for delivery in deliveries]))


def hold(store, customer, *codes):
    messages = [replace(message(partition=code), customer=Partition(customer)) for code in codes]
    store.enqueue(Enqueue(messages=messages))
    fail_ready_tasks(store)
    return [task.id for task in messages]


def index_key(store):
    return store._at_queue("q").of_queue("failures", "q")


@contextmanager
def without_index_updates(store):
    """Undo the block's changes of the index, which version 2.0 does not know."""
    entries = list(store._members_after(index_key(store)))
    yield
    store._commands([("DEL", index_key(store)), *(("ZADD", index_key(store), *entry) for entry in entries)])


def count_reads(store, customer):
    """Return a customer's held orders, and the number of records that were read to find them."""
    read_records, tasks_read = store._read_records, []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store, "_read_records", lambda tasks, size: tasks_read.extend(tasks) or read_records(tasks, size))
        patch.setattr(store, "_members_after", None)
        return store.held_codes("q", None, customer), len(tasks_read)


def test_only_the_customers_records_are_read(store):
    hold(store, "bolt", *(f"!other{number}" for number in range(30)))
    hold(store, "Żółć & Söhne", "!a", "!b", "!c")
    store.skip_head("q", "!b")
    store.release_partition("q", "!c")
    assert count_reads(store, "Żółć & Söhne") == (["!a"], 2)


def test_customers_with_one_hash_keep_their_own_orders(store):
    assert _hash_of("aaaaf") == _hash_of("baaaa")
    hold(store, "aaaaf", "!a")
    hold(store, "baaaa", "!b")
    assert store.held_codes("q", None, "baaaa") == ["!b"]


def test_entries_end_with_the_failures(store):
    deleted_id, moved_id, _ = hold(store, "acme", "!a", "!b", "!c")
    store.purge([deleted_id])
    store.replay([moved_id], queue="other")
    store.release_partition("q", "!c")
    assert not store._runner.command("EXISTS", index_key(store))


@pytest.mark.parametrize("has_later_failure", [False, True])
@pytest.mark.parametrize("other_change", [None, "removal", "removal and second failure"])
def test_hold_of_an_older_worker_is_found_and_indexed(store, other_change, has_later_failure):
    deleted_id, _ = hold(store, "bolt", "!deleted", "!repeated")
    with without_index_updates(store):
        hold(store, "acme", "!old")
        if other_change:
            store.purge([deleted_id])
        if other_change == "removal and second failure":
            store.release_partition("q", "!repeated")
            fail_ready_tasks(store)
    if has_later_failure:
        hold(store, "bolt", "!new")
    assert store.held_codes("q", None, "acme") == ["!old"]
    assert count_reads(store, "acme") == (["!old"], 1)


def test_user_who_cannot_repair_the_index_finds_the_holds():
    with own_server() as server:
        store = open_url(server.url("taskmq:"), clock=FakeClock())
        with without_index_updates(store):
            hold(store, "acme", "!old")
        admin(server, "ACL", "SETUSER", "default", "-zadd")
        assert store.held_codes("q", None, "acme") == ["!old"]
        store.close()
