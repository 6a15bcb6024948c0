"""Times come from the store's clock, unaffected by worker clocks, lock waits and daylight saving time."""

import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import closing

import pytest
from msgspec.structs import replace

from taskmq import App, Config
from taskmq._model.durations import Moment
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Extend, Maintain, Renewal, Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.mysql import connection
from taskmq._stores.sql.mysql import statements as mysql
from taskmq._stores.sql.mysql.connection import SETUP
from taskmq._stores.sql.networked.clock import ServerClock
from taskmq._stores.sql.postgresql import statements as postgresql
from tests.stores.sql.helpers import acknowledge, claim, enqueue, enqueue_all, message
from tests.stores.sql.server_faults import FaultableServer, Mariadb, shared_server
from tests.support.mariadb_server import mariadb_server
from tests.support.waiting import until

HOUR = 3_600_000_000
SECOND = 1_000_000


@pytest.fixture(params=["postgresql", "mariadb"])
def side(request: pytest.FixtureRequest) -> FaultableServer:
    return shared_server(request.param)


@pytest.fixture
def schema_name(side: FaultableServer) -> str:
    return side.new_location()


@pytest.fixture
def store(side: FaultableServer, schema_name: str) -> Iterator[Store]:
    with closing(open_store(side.url(schema_name))) as store:
        yield store


@pytest.fixture(params=[HOUR, -HOUR], ids=["ahead", "behind"])
def wrong(
    request: pytest.FixtureRequest, side: FaultableServer, schema_name: str, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Store]:
    """The same store through a process whose idea of the store's time is an hour wrong."""
    with closing(open_store(side.url(schema_name))) as store:
        clock = store._engine.clock  # type: ignore[attr-defined]
        real_now = clock.now
        monkeypatch.setattr(clock, "now", lambda: real_now() + request.param)
        yield store


def _later(seconds: int, partition: str | None = None) -> Message:
    return replace(message("later", partition), run_after=Moment(seconds * SECOND, relative=True))


def test_client_clock_skew_does_not_affect_leases_or_due_times(store: Store, wrong: Store) -> None:
    enqueue(store, 2)
    deliveries = claim(store, 2)
    enqueue_all(store, _later(600), _later(600, "!p"))
    wrong.maintain(Maintain())
    assert claim(wrong) == claim(wrong, queue="later") == []
    assert all(acknowledge(store, deliveries))


@pytest.mark.parametrize("partition", [None, "!p"], ids=["plain", "ordered"])
def test_timestamps_use_store_clock(store: Store, wrong: Store, partition: str | None) -> None:
    before = store.now()
    enqueue_all(wrong, task := message(partition=partition), delayed := _later(600, partition))
    (delivery,) = claim(wrong)
    (renewed,) = wrong.extend(Extend(items=[Renewal(delivery, started=True)]))
    assert renewed.lease_until is not None
    assert all(acknowledge(wrong, [delivery]))
    after = store.now()
    done, waiting = store.get([task.id, delayed.id])
    assert done is not None
    assert done.finished_at is not None
    assert waiting is not None
    leases = [delivery.lease_until - delivery.lease, renewed.lease_until - delivery.lease]
    times = [done.created_at, *leases, done.finished_at, waiting.created_at, waiting.available_at - 600 * SECOND]
    assert all(before - SECOND < timestamp < after + SECOND for timestamp in times)


def test_a_lease_begins_after_the_wait_for_its_queue(side: FaultableServer, schema_name: str, store: Store) -> None:
    enqueue(store)
    lease_ends: list[int] = []
    with side.connect(schema_name) as other:
        other.execute("SELECT 1 FROM taskmq_queues FOR UPDATE")
        lease = Claim(queues=["q"], limit=1, worker="w", lease=5 * SECOND)
        thread = threading.Thread(target=lambda: lease_ends.append(store.claim(lease).deliveries[0].lease_until))
        thread.start()
        until(side.has_lock_waiter, "the claim does not wait")
        ((released,),) = side.execute(mysql.NOW if isinstance(side, Mariadb) else postgresql.NOW)
        other.commit()
        thread.join(10)
    assert lease_ends[0] >= released + 5 * SECOND


def test_a_lease_is_renewed_while_its_queue_is_locked(side: FaultableServer, schema_name: str, store: Store) -> None:
    """A process that freezes while holding the queue's lock causes no task to be lost."""
    enqueue(store)
    items = [Renewal(delivery, started=True) for delivery in claim(store)]
    with side.connect(schema_name) as other:
        other.execute("SELECT 1 FROM taskmq_queues FOR UPDATE")
        answers: list[int | None] = []
        renewing = threading.Thread(
            target=lambda: answers.extend(renewal.lease_until for renewal in store.extend(Extend(items=items)))
        )
        renewing.start()
        renewing.join(10)
        assert len(answers) == 1
        assert answers[0] is not None
    renewing.join()


def test_a_connection_that_is_slow_to_open_does_not_shift_the_clock(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    engine = store._engine  # type: ignore[attr-defined]
    right = engine.clock.now() - time.monotonic_ns() // 1000
    connect = engine._readers._connect
    monkeypatch.setattr(engine._readers, "_connect", lambda: (time.sleep(1), connect())[1])
    engine._readers.clear()
    new_clock = ServerClock(engine._read_server_clock)
    assert abs(new_clock.now() - time.monotonic_ns() // 1000 - right) < SECOND // 4


def test_fastest_round_trip_sets_clock_offset() -> None:
    now = time.monotonic_ns()
    answers = iter([(9 * HOUR, now - 10**9, now), (HOUR, now, now + 10**6), (5 * HOUR, now, now)])
    clock = ServerClock(lambda: next(answers))
    assert abs(clock.now() - HOUR) < 60 * SECOND


def test_repeated_dst_hour_is_unambiguous(monkeypatch: pytest.MonkeyPatch) -> None:
    """Where the server's local time is 2:30 for the second time, it is an hour later in the store."""
    url = mariadb_server().url(mariadb_server().place(uuid.uuid4().hex))
    for timestamp in (1_792_888_200, 1_792_891_800):  # on 25 October 2026, 00:30 and 01:30 UTC
        monkeypatch.setattr(connection, "SETUP", (*SETUP, f"SET timestamp={timestamp}"))
        with closing(App(Config(url=url))) as app:
            engine = app.store._engine  # type: ignore[attr-defined]
            local = engine._on_reader(
                lambda line, engine=engine: engine._rows(line, "SELECT hour(now()), minute(now())", {})
            )
            assert list(local) == [(2, 30)]  # or the server has no summer time, and this says nothing
            (task,) = app.store.get([app.ref("h", queue="q").enqueue().id])
            assert task is not None
            assert task.created_at == timestamp * SECOND
