"""Work resumes without loss or duplicates after a database is down, full or locked."""

import os
import signal
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from taskmq import App, Config
from taskmq._model.envelope import Envelope, encode
from taskmq._model.message import Message
from taskmq._stores.base import Enqueue, Finding, Store, WorkerInfo
from taskmq._stores.registry import open_schema, open_store
from taskmq.errors import OutcomeUnknown, StoreFull, TransportError, TransportUnavailable
from taskmq.state import TaskState
from tests.stores.sql.helpers import acknowledge, claim, enqueue, message, work_off
from tests.stores.sql.server_faults import (
    FaultableServer,
    Mariadb,
    Postgres,
    lost_commit,
    private_server,
    shared_server,
)
from tests.support.waiting import until

BOTH = ["postgresql", "mariadb"]
RECOVERY = 5.0
"""Seconds within which work must resume."""


@pytest.fixture(params=BOTH)
def side(request: pytest.FixtureRequest) -> FaultableServer:
    return shared_server(request.param)


@pytest.fixture(params=[*BOTH, "mysqlclient-tls"])
def apart(request: pytest.FixtureRequest) -> FaultableServer:
    """A server that the test may stop."""
    return private_server(request.param)


# ── goes away ──


@pytest.mark.parametrize("crash", [False, True], ids=["stopped", "crashed"])
def test_a_restart_is_survived(apart: FaultableServer, crash: bool) -> None:
    store = open_store(apart.url(apart.new_location()))
    receipts = enqueue(store, 20)
    deliveries = claim(store, 5)
    apart.restart(crash=crash)
    assert all(acknowledge(store, deliveries))
    receipts += enqueue(store, 5)
    assert {delivery.id for delivery in deliveries} | set(work_off(store)) == {receipt.id for receipt in receipts}
    store.close()


def test_a_server_that_is_down_is_an_outage(apart: FaultableServer) -> None:
    store = open_store(apart.url(apart.new_location(), timeout="0.2"))
    enqueue(store)
    apart.halt()
    with pytest.raises(TransportUnavailable):
        enqueue(store)
    apart.start()
    enqueue(store)
    assert len(work_off(store)) == 2
    store.close()


def test_an_enqueue_outlasts_a_restart(apart: FaultableServer) -> None:
    """It meets a server that is down for a moment: it is tried until there is one, and stored once. So is the start of
    a workflow, and the first enqueue of an app.
    """
    url = apart.url(apart.new_location())
    with App(url) as app, App(url) as other, ThreadPoolExecutor(3) as pool:
        work, first = (each_app.task(name="work", queue="q")(lambda: None) for each_app in (app, other))
        work.enqueue()
        apart.halt()
        futures = [pool.submit(work.enqueue), pool.submit(first.enqueue), pool.submit(app.start, work.step())]
        wait(futures, 0.1)  # so that they have found no server
        apart.start()
        assert all(not future.result(20).duplicate for future in futures)
        assert len(work_off(app.store)) == 5  # the workflow has a separate one


def test_a_worker_continues_after_kills_and_a_crash(apart: FaultableServer) -> None:
    """While it works its sessions are ended, then the server crashes: what comes next is done within five seconds."""
    app = App(Config(url=apart.url(location := apart.new_location()), lease=0.5))

    @app.task(queue="q")
    def work(n: int) -> int:
        return n

    with closing(app), app.worker(queues=["q"], concurrency=4):
        handles = [work.enqueue(n) for n in range(30)]
        for number in range(6):
            apart.kill_sessions(location, 2)
            with _tolerating_outages():
                handles.append(work.enqueue(100 + number))
        apart.restart(crash=True)
        began = time.monotonic()
        assert work.enqueue(7).result(timeout=RECOVERY) == 7
        assert time.monotonic() - began < RECOVERY
        assert sorted(handle.result(timeout=RECOVERY) for handle in handles)[:30] == list(range(30))


def test_a_worker_starts_whatever_its_name(side: FaultableServer) -> None:
    with App(Config(url=side.url(side.new_location()), namespace="n" * 64)) as app:
        work = app.task(name="work", queue="q")(lambda: os.kill(os.getpid(), signal.SIGTERM))
        handle = work.enqueue()
        assert app.worker(queues=["q"], name="w" * 128).run() == 0
        assert handle.state() is TaskState.SUCCEEDED


@contextmanager
def _tolerating_outages() -> Iterator[None]:
    """Ignore store errors, which are expected during an outage."""
    try:
        yield
    except TransportError:
        pass


def test_killed_sessions_lose_no_tasks(side: FaultableServer) -> None:
    store = open_store(side.url(location := side.new_location()))
    stop = threading.Event()
    enqueued: list[str] = []
    done: list[str] = []

    def producer() -> None:
        while not stop.is_set():
            batch = [message() for _ in range(3)]
            with _tolerating_outages():
                store.enqueue(Enqueue(messages=batch))
                enqueued.extend(task.id for task in batch)

    def worker() -> None:
        while not stop.is_set():
            with _tolerating_outages():
                deliveries = claim(store, 5)
                results = acknowledge(store, deliveries)
                done.extend(delivery.id for delivery, accepted in zip(deliveries, results, strict=True) if accepted)

    threads = [threading.Thread(target=role) for role in (producer, producer, worker, worker)]
    for thread in threads:
        thread.start()
    for _ in range(12):
        before = len(done)
        side.kill_sessions(location, 2)
        until(lambda before=before: len(done) > before, "work did not resume", RECOVERY)  # type: ignore[misc]
    stop.set()
    for thread in threads:
        thread.join()
    assert len(done) == len(set(done))
    assert {info.id for info in store.get(enqueued) if info is not None} == set(enqueued)
    store.close()


def test_enqueue_is_retried_after_lost_response(side: FaultableServer, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(side.url(side.new_location()))
    with lost_commit(side, monkeypatch):
        (receipt,) = enqueue(store)
    assert not receipt.duplicate
    assert work_off(store) == {receipt.id: 1}
    store.close()


def test_lost_claim_or_settle_response_is_outcome_unknown(
    side: FaultableServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = open_store(side.url(side.new_location()))
    enqueue(store, 4)
    acknowledge(store, claim(store, 1))  # a queue's first claim has two commits, because the fast path declines it
    with lost_commit(side, monkeypatch), pytest.raises(OutcomeUnknown):
        claim(store, 2)
    deliveries = claim(store, 3)
    assert len(deliveries) == 1
    with lost_commit(side, monkeypatch), pytest.raises(OutcomeUnknown):
        acknowledge(store, deliveries)
    assert acknowledge(store, deliveries) == [False]
    assert store.get([deliveries[0].id])[0] is not None
    store.close()


# ── meets others ──


def test_conflicting_transaction_is_retried(side: FaultableServer, monkeypatch: pytest.MonkeyPatch) -> None:
    store = open_store(side.url(side.new_location()))
    enqueue(store)
    commit, failures = side.session.commit, [3]

    def fail(session: object) -> None:
        if failures[0]:
            failures[0] -= 1
            raise side.deadlock
        commit(session)

    monkeypatch.setattr(side.session, "commit", fail)
    enqueue(store)
    failures[0] = 1000
    with pytest.raises(TransportUnavailable, match="nothing was stored"):
        enqueue(store)
    failures[0] = 0
    assert len(work_off(store)) == 2
    store.close()


def test_a_real_deadlock_is_run_again(side: FaultableServer) -> None:
    """Another program locks our queues in the wrong order: ours is undone and run again, and the enqueue is done."""
    location = side.new_location()
    store = open_store(side.url(location))
    enqueue(store, queue="a"), enqueue(store, queue="b")
    batch = [message("a", "!1"), message("b", "!1")]
    with side.connect(location) as other:
        for number in range(20):  # the transaction that has written more is not the one rolled back
            other.execute(f"INSERT INTO taskmq_locks(name, owner, expires_at) VALUES ('other{number}', 'x', 0)")
        other.execute("SELECT 1 FROM taskmq_queues WHERE name='b' FOR UPDATE")
        thread = threading.Thread(target=store.enqueue, args=(Enqueue(messages=batch),))
        thread.start()
        until(side.has_lock_waiter, "the publish does not wait")
        other.execute("SELECT 1 FROM taskmq_queues WHERE name='a' FOR UPDATE")
        other.commit()
        thread.join(20)
    assert all(info is not None for info in store.get([task.id for task in batch]))
    store.close()


def test_heartbeats_continue_when_all_connections_are_busy(side: FaultableServer) -> None:
    """A caller that gets no connection in time gets a clear error. Lease renewals have a dedicated connection."""
    location = side.new_location()
    store = open_store(side.url(location, pool="1", timeout="0.2"))
    enqueue(store)
    with side.connect(location) as other:
        other.execute("SELECT 1 FROM taskmq_queues FOR UPDATE")
        stuck = threading.Thread(target=claim, args=(store,))
        stuck.start()
        until(side.has_lock_waiter, "the claim does not wait")
        began = time.monotonic()
        with pytest.raises(TransportUnavailable, match="pool="):
            enqueue(store, queue="other")
        assert time.monotonic() - began < 2
        info = WorkerInfo(id="w", host="h", pid=1, queues=["q"], pool="solo", concurrency=1, version="1", started_at=0)
        store.heartbeat(info, 60_000_000)
        assert [worker.id for worker in store.workers()] == ["w"]
    stuck.join()
    store.close()


@pytest.mark.parametrize(
    "blocking_statement", ["SELECT count(*) FROM taskmq_tasks", "UPDATE taskmq_schema SET version=version"]
)
def test_a_transaction_that_was_left_open_is_named(
    side: FaultableServer, blocking_statement: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    location = side.new_location()
    store = open_store(side.url(location))
    side.treat_transactions_as_old(monkeypatch)
    with side.connect(location) as other:
        if "SELECT" in blocking_statement:
            other.execute("ROLLBACK")
            other.execute(
                "START TRANSACTION ISOLATION LEVEL REPEATABLE READ" if isinstance(side, Postgres) else "BEGIN"
            )
        other.execute(blocking_statement)
        until(lambda: _old(store), "it is not seen")  # a session that was killed before may be seen a moment longer
        (finding,) = _old(store)
    assert "has been open for" in finding.text
    assert "end it: " in finding.fix
    store.close()


def _old(store: Store) -> list[Finding]:
    time.sleep(0.2)  # InnoDB shows the same transactions again to who looks more often than every 0.1 s
    whose = ("root", "postgres")
    return [
        finding
        for finding in store.checkup()
        if finding.check == "snapshot" and any(name in finding.text for name in whose)
    ]


# ── fills up ──


def test_a_full_disk_refuses_enqueues_whole_and_loses_nothing(apart: FaultableServer) -> None:
    """An enqueue that finds no room stores nothing and says so; with room again all that was accepted is done.

    Mounting a small disk needs privileges, so the server is kept from growing: PostgreSQL by the largest file
    that the kernel lets it write, MariaDB by the largest size of its tablespace.
    """
    apart.halt()
    if isinstance(apart, Postgres):
        apart.server.start(largest_file=20 << 20)
    else:
        assert isinstance(apart, Mariadb)
        grown = (Path(apart.server.folder, "data", "ibdata1").stat().st_size >> 20) + 20
        largest = f"--innodb-data-file-path=ibdata1:12M:autoextend:max:{grown}M"
        apart.server.start("--innodb-file-per-table=0", largest)
    url = apart.url(apart.location_without_tables())
    open_schema(url).up()
    accepted: set[str] = set()
    store = open_store(url)
    with pytest.raises(StoreFull, match="nothing was stored"):
        _fill(store, accepted)
    assert store.stats(["q"])[0].ready == len(accepted) > 0
    store.close()
    apart.restart(crash=False)
    store = open_store(url)
    assert set(work_off(store)) == accepted
    store.close()


def _fill(store: Store, accepted: set[str]) -> None:
    while True:
        batch = [_large() for _ in range(4)]
        store.enqueue(Enqueue(messages=batch))
        accepted.update(task.id for task in batch)


def _large() -> Message:
    """A task of 200 KB that cannot be compressed."""
    body = encode(Envelope(args=msgspec.Raw(b'["' + os.urandom(100_000).hex().encode() + b'"]')))
    return replace(message(), body=body)
