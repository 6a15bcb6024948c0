"""Concurrent PostgreSQL transactions: enqueueing without the queue's lock, and notifications."""

import threading
import time
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from taskmq import App
from taskmq._stores.base import Enqueue, Receipt, Store, Wait
from taskmq._stores.registry import open_store
from taskmq._stores.sql.postgresql.connection import PgEngine
from taskmq._stores.sql.postgresql.listener import channel
from taskmq._stores.sql.postgresql.session import PgSession
from tests.stores.sql.helpers import acknowledge, claim, enqueue, message, work_off
from tests.support.sql_servers import PostgresServer
from tests.support.waiting import until

TIMEOUT = 10.0


@pytest.fixture
def two(server: PostgresServer) -> Iterator[tuple[Store, Store]]:
    """Two processes' stores in one place."""
    url = server.url(server.place(uuid.uuid4().hex))
    stores = open_store(url), open_store(url)
    yield stores
    for store in stores:
        store.close()


class Held:
    """An enqueue that has looked at its queue and stored its task, and is held before its commit until ``let_go``."""

    def __init__(self, store: Store, monkeypatch: pytest.MonkeyPatch, key: str | None = None) -> None:
        self._go, self._stored = threading.Event(), threading.Event()
        commit = PgSession.commit

        def paused_commit(session: PgSession) -> None:
            monkeypatch.setattr(PgSession, "commit", commit)
            session.send()
            self._stored.set()
            assert self._go.wait(TIMEOUT)
            commit(session)

        monkeypatch.setattr(PgSession, "commit", paused_commit)
        self.message = message("q", key=key)
        self._thread = threading.Thread(target=store.enqueue, args=(Enqueue(messages=[self.message]),))
        self._thread.start()
        assert self._stored.wait(TIMEOUT)

    def let_go(self) -> None:
        self._go.set()
        self._thread.join(TIMEOUT)


def test_fast_path_enqueue_ignores_queue_lock(server: PostgresServer, two: tuple[Store, Store]) -> None:
    """Plain tasks can be enqueued while the queue is locked, and are counted and claimed normally."""
    first_store, other = two
    enqueue(first_store)
    with psycopg.connect(server.dsn()) as blocker:
        for (name,) in server.execute("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename='taskmq_queues'"):
            blocker.execute(f"SELECT 1 FROM {name}.taskmq_queues FOR UPDATE")
        began = time.monotonic()
        enqueue(first_store, 5)
        enqueue(other, 5)
        assert time.monotonic() - began < 5
        assert first_store.stats(["q"])[0].ready == 11
    assert len(work_off(two[0])) == 11
    assert first_store.stats(["q"])[0].ready == 0


def test_task_enqueued_while_queue_drains_is_claimed(two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch) -> None:
    """The unpartitioned flow runs empty between an enqueue's look and its commit: the next claim finds the task."""
    first_store, other = two
    first_store.enqueue(Enqueue(messages=[message("q", "!p"), message("q", "!p")]))
    enqueue(first_store)
    open_enqueue = Held(other, monkeypatch)
    assert len(claim(first_store, 10)) == 3
    open_enqueue.let_go()
    assert [delivery.id for delivery in claim(first_store, 10)] == [open_enqueue.message.id]


def test_task_racing_first_partition_is_claimed(two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch) -> None:
    """The first partition is born between an enqueue's look and its commit: both are claimed."""
    first_store, other = two
    enqueue(first_store)
    acknowledge(first_store, claim(first_store))
    open_enqueue = Held(other, monkeypatch)
    partitioned = message("q", "!p")
    first_store.enqueue(Enqueue(messages=[partitioned]))
    open_enqueue.let_go()
    assert {delivery.id for delivery in claim(first_store, 10)} == {open_enqueue.message.id, partitioned.id}


def test_a_queue_is_not_deleted_under_an_enqueue(two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch) -> None:
    first_store, other = two
    enqueue(first_store)
    acknowledge(first_store, claim(first_store))
    open_enqueue = Held(first_store, monkeypatch)
    answers: list[bool] = []
    deleting = threading.Thread(target=lambda: answers.append(other.delete_queue("q")))
    deleting.start()
    deleting.join(0.3)
    assert deleting.is_alive()
    open_enqueue.let_go()
    deleting.join(TIMEOUT)
    assert answers == [False]
    assert len(work_off(first_store)) == 1


def test_concurrent_resend_stores_one_task(two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch) -> None:
    first_store, other = two
    enqueue(first_store)
    open_enqueue = Held(first_store, monkeypatch)
    resender = threading.Thread(target=other.enqueue, args=(Enqueue(messages=[open_enqueue.message]),))
    resender.start()
    open_enqueue.let_go()
    resender.join(TIMEOUT)
    assert len(work_off(first_store)) == 2


def test_concurrent_enqueues_with_one_key_store_one_task(
    server: PostgresServer, two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The second enqueue waits for the first one's commit, without blocking others, and returns the first task."""
    first_store, other = two
    enqueue(first_store)
    open_enqueue = Held(first_store, monkeypatch, key="k")
    with ThreadPoolExecutor(1) as pool:
        second = pool.submit(other.enqueue, Enqueue(messages=[message("q", key="k")]))
        waiting = "SELECT 1 FROM pg_locks WHERE NOT granted"
        try:
            until(lambda: bool(server.execute(waiting)), "the second enqueue does not wait")
            assert len(claim(other)) == 1
        finally:
            open_enqueue.let_go()
        assert second.result(TIMEOUT) == [Receipt(open_enqueue.message.id, duplicate=True)]
    assert [delivery.id for delivery in claim(first_store)] == [open_enqueue.message.id]


def test_another_process_is_woken(two: tuple[Store, Store], monkeypatch: pytest.MonkeyPatch) -> None:
    first_store, other = two
    enqueue(first_store)
    work_off(first_store)
    other.wait(Wait(queues=["q"], timeout=0.5))  # it listens now
    monkeypatch.setattr(PgEngine, "_pause", lambda self: 10 * TIMEOUT)
    for _ in range(5):
        results: list[bool] = []

        def waiting(results: list[bool] = results) -> None:
            results.append(other.wait(Wait(queues=["q"], timeout=TIMEOUT)))

        thread = threading.Thread(target=waiting)
        thread.start()
        time.sleep(0.15)  # it has found nothing and waits
        enqueue(first_store)
        thread.join()
        assert results == [True]
        work_off(first_store)


def test_notifications_are_rate_limited_in_bursts(server, two, monkeypatch) -> None:
    """A process notifies immediately and then at most every 25 ms, and always announces its last enqueue."""
    monkeypatch.setattr("taskmq._stores.sql.postgresql.listener.BURST_GAP", 60.0)
    first_store, _ = two
    enqueue(first_store)
    time.sleep(0.1)
    with psycopg.connect(server.dsn(), autocommit=True) as listener:
        listener.execute(f"LISTEN {channel(schema_of(first_store), 'default')}")
        began = time.monotonic()
        for _ in range(30):
            enqueue(first_store)
        seconds = time.monotonic() - began
        heard = [*listener.notifies(timeout=20, stop_after=1), *listener.notifies(timeout=0.5)]
    assert 1 <= len(heard) <= 3 + seconds / 0.025
    assert {notice.payload.partition(" ")[2] for notice in heard} == {"q"}


def test_start_of_a_workflow_and_cancellation_each_notify_once(server, monkeypatch):
    monkeypatch.setattr("taskmq._stores.sql.postgresql.listener.NOTIFY_INTERVAL", 0.0)
    with App(server.url(server.place(uuid.uuid4().hex))) as app, psycopg.connect(server.dsn()) as listener:
        task = app.ref("h", queue="q")
        handle = task.enqueue()
        listener.execute(f"LISTEN {channel(schema_of(app.store), 'default')}")
        listener.commit()
        app.start(task.step(task.step()), queue="q")
        app.store.cancel([handle.id])
        app.ref("h", queue="last").enqueue()
        notices = list(listener.notifies(timeout=TIMEOUT, stop_after=3))
    assert [notice.payload.partition(" ")[2] for notice in notices[:3]] == ["q", "", "last"]


def schema_of(store: Store) -> str:
    engine = store._engine  # type: ignore[attr-defined]
    return str(engine._database.schema)


def test_listener_reconnects_after_session_ends(two: tuple[Store, Store], server: PostgresServer) -> None:
    first_store, other = two
    other.wait(Wait(queues=["q"], timeout=0.3))
    server.execute(
        "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
        "WHERE application_name='taskmq' AND query LIKE 'LISTEN%'"
    )
    time.sleep(0.5)
    enqueue(first_store)
    assert other.wait(Wait(queues=["q"], timeout=5))
