"""Work that must not grow with the number of processes on PostgreSQL: notifications, and reactions to lock waits."""

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from unittest.mock import Mock, call

import psycopg
import pytest

from taskmq import QueueConfig
from taskmq._rules import claim as claim_policy
from taskmq._stores.base import Wait
from taskmq._stores.registry import open_store
from taskmq._stores.sql.postgresql import listener, lock_holders, statements
from taskmq._stores.sql.postgresql.old_snapshots import OLDEST_SNAPSHOT
from tests.stores.sql.fleet_kit import add_live_worker
from tests.stores.sql.helpers import claim, enqueue_all, message, work_off
from tests.support.waiting import until


@pytest.fixture
def producer(store, monkeypatch):
    monkeypatch.setattr(listener, "BURST_GAP", 0.0)
    enqueue_all(store, message("q", "a"), message("other", "a"))
    work_off(store)
    return add_live_worker(store)


@pytest.fixture
def count_notifications(producer, server):
    """Return a function that counts the notifications for the enqueue of one task."""
    channel = producer._engine._channel
    with psycopg.connect(server.dsn(), autocommit=True) as connection:

        def count(queue="q", partition="a"):
            connection.execute(f"LISTEN {channel}")
            enqueue_all(producer, message(queue, partition))
            server.execute(f"NOTIFY {channel}, 'end'")
            payloads = []
            while "end" not in payloads:
                payloads += [notice.payload for notice in connection.notifies(timeout=30, stop_after=1)]
            connection.execute("UNLISTEN *")
            return payloads.index("end")

        yield count


def test_producer_notifies_again_only_after_its_announced_task_is_promoted(producer, count_notifications):
    assert [count_notifications() for _ in range(3)] == [1, 0, 0]
    assert count_notifications(partition=None) == 1
    claim(producer)
    assert [count_notifications() for _ in range(2)] == [1, 0]
    assert [count_notifications(queue) for queue in ("other", "q", "other")] == [1, 0, 0]


def test_busy_worker_stops_listening_until_its_next_wait(producer, server):
    engine = producer._engine

    def notify():
        server.execute(f"NOTIFY {engine._channel}, 'other q'")
        return not engine._is_notified()

    for _ in range(2):
        assert not producer.wait(Wait(queues=["q"], timeout=0))
        until(engine._is_notified)
        until(notify)
        assert engine._listener._unused_counts[engine._channel] == listener.MAX_UNUSED_NOTIFICATIONS


def test_notification_that_arrives_with_the_unlisten_of_another_channel_is_delivered(producer, server, monkeypatch):
    monkeypatch.setattr(listener, "MAX_UNUSED_NOTIFICATIONS", 1)
    subscriber, idle, busy = producer._engine._listener, Mock(has_sleepers=True), Mock(has_sleepers=False)
    subscriber.ping_interval = 600  # a ping would deliver the notification too
    subscriber.listen("idle", idle)
    subscriber.listen("busy", busy)
    until(lambda: idle.signal.called and busy.signal.called)
    busy.signal = lambda: server.execute("NOTIFY idle, 'other q'")  # the last call before UNLISTEN
    server.execute("NOTIFY busy, 'other q'")
    until(lambda: call({"q"}) in idle.signal.call_args_list)
    assert not subscriber.is_listening("busy")


def test_waiter_sleeps_although_a_full_queue_has_a_due_task(producer, monkeypatch):
    producer.configure_queues({"q": QueueConfig(max_running=1)}, overwrite=True)
    enqueue_all(producer, message("q", "a"))
    claim(producer)
    enqueue_all(producer, message("q", "a"))
    polls = []
    monkeypatch.setattr(producer._engine._waiters, "record_poll", lambda *arguments: polls.append(arguments))
    assert not producer.wait(Wait(queues=["q"], timeout=0.5))
    assert 0 < len(polls) < 30


def test_task_without_a_notification_suppresses_no_other(producer, url, count_notifications):
    assert count_notifications() == 1
    claim(producer)
    with closing(open_store(f"{url}&listen=off")) as silent_producer:
        enqueue_all(silent_producer, message("q", "a"))
    assert count_notifications() == 1


def test_task_notifies_while_the_announced_one_is_being_promoted(url, count_notifications):
    assert count_notifications() == 1
    with psycopg.connect(url) as promotion:
        promotion.execute("UPDATE taskmq_tasks SET due_at=NULL WHERE due_at=0")
        assert [count_notifications() for _ in range(2)] == [1, 0]
        promotion.rollback()


def test_tasks_run_although_notifications_fail(producer, monkeypatch):
    monkeypatch.setattr(statements, "NOTIFY", "SELECT missing_function(%s::text, %s::text)")
    enqueue_all(producer, message("q", "a"))
    assert producer.wait(Wait(queues=["q"], timeout=30))
    assert work_off(producer).total() == 1


def test_task_that_is_appended_during_a_claim_ends_the_next_wait(producer, url, monkeypatch):
    with closing(open_store(url)) as worker:
        until(lambda: not worker.wait(Wait(queues=["q"], timeout=0.01)) and worker._engine._is_notified())
        enqueue_all(producer, message("q", "a"))
        assert worker.wait(Wait(queues=["q"], timeout=30))
        choose = claim_policy.choose

        def append_and_choose(*arguments, **options):
            enqueue_all(producer, message("q", "b"))
            return choose(*arguments, **options)

        monkeypatch.setattr(claim_policy, "choose", append_and_choose)
        worker._engine._waiters.signal = lambda queues=None: None  # as if all notifications had already arrived
        worker._fast_path.avoid(["q"])
        assert len(claim(worker)) == 1
        assert worker.wait(Wait(queues=["q"], timeout=0))


@pytest.mark.parametrize(
    ("does_maintenance", "waited_seconds", "expected"), [(False, 4, 0), (False, 5, 1), (True, 1, 1)]
)
@pytest.mark.simulated
def test_only_maintenance_searches_for_holders_during_a_short_wait(
    monkeypatch, does_maintenance, waited_seconds, expected
):
    searches = []
    monkeypatch.setattr(lock_holders, "read_lock_holders", lambda run: searches.append(run) or [])
    sessions = lock_holders.StalledSessions(None, timeout=5)
    if does_maintenance:
        sessions.check_if_due()
    time.sleep(waited_seconds)
    sessions.check_in_background(waited_seconds)
    time.sleep(1)
    assert len(searches) == expected


def test_session_that_waits_for_a_lock_is_no_old_snapshot(producer, server, url):
    waiters = "SELECT 1 FROM pg_stat_activity WHERE wait_event_type='Lock'"
    lock = "(hashtextextended('default:q', 0))"
    with psycopg.connect(url, autocommit=True) as holder, ThreadPoolExecutor(1) as threads:
        holder.execute(f"SELECT pg_advisory_lock{lock}")  # unlike a row lock, it needs no transaction
        enqueue = threads.submit(enqueue_all, producer, message("q", "a"))
        until(lambda: server.execute(waiters))
        for _ in range(200):
            holder.execute("SELECT txid_current()")
        ((_, age),) = holder.execute(OLDEST_SNAPSHOT).fetchall()
        holder.execute(f"SELECT pg_advisory_unlock{lock}")
        enqueue.result()
    assert age < 200
