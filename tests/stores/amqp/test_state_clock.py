"""With a state database on a server, that server's clock decides, whatever the clock of a process shows."""

import threading
import time
from contextlib import closing

import pytest

from taskmq import App
from taskmq._stores.amqp import state_clock
from taskmq._stores.amqp.state_clock import StateClock
from taskmq._stores.base import WorkerInfo
from taskmq._stores.values.scheduling import LookForDue
from taskmq._utils.clock import SECOND, monotonic
from tests.stores.factories import rabbitmq
from tests.support.mariadb_server import mariadb_server
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until
from tests.system.torture.proxy import Proxy

pytestmark = GROUP

HOUR = 3600
machine_time_ns = time.time_ns


def with_state_on(start_server):
    """Return a store factory whose state database is on this kind of server."""
    return lambda _, folder: rabbitmq(None, folder, state=start_server().url(start_server().place(str(folder))))


FACTORIES = {"postgresql": with_state_on(postgres_server), "mariadb": with_state_on(mariadb_server)}
on_each_database = pytest.mark.parametrize("kit", FACTORIES.values(), ids=FACTORIES, indirect=True)


@pytest.fixture
def set_clock_error(monkeypatch):
    """Return a function that sets this process's time of day wrong by a number of seconds."""
    monkeypatch.setattr("taskmq._model.ids._last_ms", 0)  # later tests must not get ids from the future

    def set_error(seconds):
        monkeypatch.setattr(time, "time_ns", lambda: machine_time_ns() + seconds * 10**9)
        monkeypatch.setattr(time, "time", lambda: machine_time_ns() / 1e9 + seconds)

    return set_error


def error_in_minutes(clock):
    return round((clock.now() / SECOND - machine_time_ns() / 1e9) / 60)


@pytest.mark.parametrize("database", FACTORIES)
@pytest.mark.parametrize("error", [-HOUR, HOUR])
def test_process_that_starts_with_a_wrong_clock_has_the_servers_time(tmp_path, set_clock_error, database, error):
    set_clock_error(error)
    with closing(FACTORIES[database](None, tmp_path)) as store:
        assert error_in_minutes(store) == 0
        set_clock_error(0)
        assert error_in_minutes(store) == 0
        store.flush()


@on_each_database
def test_fast_clock_releases_no_key_and_expires_no_task(kit, set_clock_error):
    kit.enqueue("A", key="k", key_ttl=600, expires=600)
    set_clock_error(HOUR)
    assert kit.enqueue("B", key="k", key_ttl=600, expires=600)[0].duplicate
    assert kit.soon(1) == ["A"]


@on_each_database
def test_fast_clock_makes_no_schedule_due(kit, set_clock_error):
    set_clock_error(HOUR)
    due = kit.store.due_schedules(LookForDue(horizon=HOUR * SECOND, limit=1))
    assert due.now < machine_time_ns() // 1000 + 60 * SECOND


@on_each_database
def test_worker_with_a_slow_clock_is_listed(kit, set_clock_error):
    worker = WorkerInfo(id="w", host="h", pid=1, queues=["q"], pool="solo", concurrency=1, version="1", started_at=0)
    set_clock_error(-HOUR)
    kit.store.heartbeat(worker, 600 * SECOND)
    set_clock_error(0)
    until(lambda: [row.id for row in kit.store.workers()] == ["w"])


@pytest.mark.parametrize("begin_outage", [Proxy.keep_answers, Proxy.close])
def test_task_without_a_key_is_enqueued_while_the_clock_cannot_be_read(tmp_path, set_clock_error, begin_outage):
    server = postgres_server()
    proxy = Proxy(f"{server.folder}/.s.PGSQL.5432")
    state = (
        f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres?options=-csearch_path%3D{server.place(str(tmp_path))}"
    )
    with closing(App(rabbitmq_server().url(state=state), namespace=tmp_path.name)) as app, closing(proxy):
        app.ref("send").enqueue()
        begin_outage(proxy)
        set_clock_error(HOUR)
        app.ref("send").enqueue()
        assert error_in_minutes(app.store) == 0


class ServerWithClock:
    """A server whose clock a test can set, and whose replies it can delay."""

    def __init__(self):
        self.error = self.reply_delay = self.query_count = 0
        self.may_reply = threading.Event()
        self.may_reply.set()

    def read_clock(self):
        self.query_count += 1
        self.may_reply.wait()
        sent_at = monotonic()
        return machine_time_ns() // 1000 + self.error * SECOND, sent_at, monotonic() + self.reply_delay


@pytest.mark.parametrize("step", [-HOUR, HOUR])
def test_first_call_after_an_interval_or_a_jump_follows_the_server(set_clock_error, monkeypatch, step):
    monkeypatch.setattr(state_clock, "SYNC_TIMEOUT", 60)
    monkeypatch.setattr(state_clock, "SYNC_INTERVAL", HOUR / 2)
    server = ServerWithClock()
    clock = StateClock(server.read_clock)
    server.error = step
    assert error_in_minutes(clock) == 0
    set_clock_error(step)
    assert [error_in_minutes(clock), error_in_minutes(clock)] == [step / 60] * 2
    assert server.query_count == 1


def test_slow_reply_does_not_change_a_correct_estimate():
    server = ServerWithClock()
    server.reply_delay = HOUR
    clock = StateClock(server.read_clock)
    clock.synchronize()
    assert error_in_minutes(clock) == 0


def test_server_that_does_not_reply_gets_one_query_whose_late_reply_counts(set_clock_error):
    server = ServerWithClock()
    server.may_reply.clear()
    server.error = HOUR
    clock = StateClock(server.read_clock)
    for error in (HOUR, 2 * HOUR):
        set_clock_error(error)
        assert error_in_minutes(clock) == 0
    until(lambda: server.query_count == 1)
    server.may_reply.set()
    until(lambda: error_in_minutes(clock) == 60)
