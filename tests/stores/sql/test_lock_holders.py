"""A process that stops in the middle of a request loses its locks, and ``doctor`` names a holder that keeps them."""

import threading
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import closing, contextmanager, suppress

import psycopg
import pytest

from taskmq import App, TaskMQError
from taskmq._stores.base import Maintain
from taskmq._stores.sql.constants import RUNNING
from taskmq._stores.sql.postgresql import diagnostics as postgresql_diagnostics
from taskmq._stores.sql.postgresql import lock_holders
from tests.stores.sql.helpers import claim
from tests.stores.sql.server_faults import Mariadb, shared_server
from tests.support.waiting import until
from tests.system.torture.proxy import Proxy, Silence

MARK = "x" * 1000


@pytest.fixture(params=["postgresql", "mariadb"])
def side(request):
    return shared_server(request.param)


@pytest.fixture
def location(side):
    return side.new_location()


@contextmanager
def through_proxy(side, location):
    """Yield a proxy for the server, and the store's URL, to which options can be appended."""
    is_mariadb = isinstance(side, Mariadb)
    with closing(Proxy(side.server.socket if is_mariadb else f"{side.server.folder}/.s.PGSQL.5432")) as proxy:
        url = f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres?options=-csearch_path%3D{location}&"
        yield proxy, f"mariadb://root@127.0.0.1:{proxy.port}/{location}?" if is_mariadb else url


@contextmanager
def lost_during(side, location, call, *, in_request, mark=MARK):
    """Run ``call`` with an app whose connection goes silent inside the first marked request or response."""

    def position(data, is_request):
        return data.index(mark.encode()) if is_request == in_request and mark.encode() in data else None

    with through_proxy(side, location) as (proxy, url):
        proxy.silence = Silence(position)
        with App(f"{url}read_timeout=3&timeout=0.1") as app:
            app.store._engine.restart = 0  # a lost process does not repeat its call
            if not isinstance(side, Mariadb):
                app.store._engine._stalled_sessions.check_in_background = lambda _: None

            def call_and_fail():
                with suppress(TaskMQError):
                    call(app)

            thread = threading.Thread(target=call_and_fail)
            thread.start()
            assert proxy.silence.has_begun.wait(30)
            try:
                yield
            finally:
                proxy.cut()
                thread.join()


def enqueue_large_batch(app, size=200):
    app.enqueue_many([app.ref("h", queue="q", ordered_by=n).message(MARK * size) for n in range(10)])


@pytest.mark.parametrize("in_request", [True, False], ids=["request", "response"])
def test_process_that_stops_within_a_packet_loses_the_queue_lock(side, location, in_request):
    with App(side.url(location, timeout="5")) as app:
        enqueue_large_batch(app, size=25)  # a claim receives larger bodies without its locks
        call = enqueue_large_batch if in_request else lambda lost_app: claim(lost_app.store)
        with lost_during(side, location, call, in_request=in_request):
            app.ref("h", queue="q", ordered_by="other").enqueue()
            assert claim(app.store)


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
def test_maintenance_ends_a_stalled_session_that_has_locked_a_schedule(side, location, monkeypatch):
    monkeypatch.setattr(lock_holders, "MAINTENANCE_INTERVAL", 0.1)
    with App(side.url(location)) as app:
        app.schedule("a", app.ref("h").message(), every=60)

        def is_unlocked():
            app.store.maintain(Maintain())
            return side.execute("SELECT 1 FROM taskmq_schedules FOR UPDATE SKIP LOCKED", location)

        def redefine(lost_app):
            lost_app.schedule("a", app.ref("h").message("changed"), every=60)

        with lost_during(side, location, redefine, in_request=True, mark="SET versions"):
            until(is_unlocked)


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
def test_missing_privilege_to_end_a_session_is_reported(side, location, caplog):
    user = side.create_writer(location)
    with App(side.url(location, user=user, read_timeout="3")) as app, ThreadPoolExecutor(1) as pool:
        enqueue_large_batch(app)
        with lost_during(side, location, enqueue_large_batch, in_request=True):
            claimed = pool.submit(claim, app.store)
            grant = f"GRANT pg_read_all_stats, pg_signal_backend TO {user}"
            until(lambda: grant in caplog.text)
        assert claimed.result(30)


def test_doctor_names_the_holder_and_a_foreign_session_is_not_ended(side, location, monkeypatch):
    monkeypatch.setattr(postgresql_diagnostics, "LONG_LOCK_WAIT", 1.5)
    side.treat_transactions_as_old(monkeypatch)
    with App(side.url(location, read_timeout="6")) as app, ThreadPoolExecutor(2) as pool:
        app.ref("h", queue="q").enqueue()
        with side.connect(location) as holder:
            if isinstance(holder, psycopg.Connection):
                holder.execute("SET application_name=taskmq")
                session = f"pid {holder.info.backend_pid},"
            else:
                session = f"connection {holder._connection.thread_id()},"
            holder.execute("SELECT 1 FROM taskmq_queues FOR UPDATE")
            claims = [pool.submit(claim, app.store) for _ in range(2)]
            findings = []

            def has_lock_finding():
                findings[:] = [finding for finding in app.store.checkup() if finding.check in ("lock", "snapshot")]
                threading.Event().wait(0.2)  # MariaDB does not refresh its list of transactions while it is polled
                return len(findings) == 2

            until(has_lock_finding)
            assert [session in finding.text for finding in findings] == [True, True]
            holder.commit()
        assert sum(len(future.result(30)) for future in claims) == 1


@pytest.mark.parametrize(("call", "partition"), [("enqueue", "large"), ("claim", "large"), ("claim", None)])
def test_slow_connection_that_makes_progress_is_not_ended(side, location, caplog, monkeypatch, call, partition):
    """The transfer takes longer than the read timeout, while another process needs the queue's lock."""
    text, read_timeout = MARK * 100, 3 if isinstance(side, Mariadb) else 6
    # On a busy machine, escaping the batch takes more than a third of that timeout.
    monkeypatch.setattr("taskmq._stores.sql.mysql.connection.idle_transaction_timeout", lambda _: 4)

    def enqueue(app):
        return app.enqueue_many([app.ref("h", queue="q").using(partition=partition).message(text) for _ in range(40)])

    with through_proxy(side, location) as (proxy, url), App(side.url(location)) as app, ThreadPoolExecutor(1) as pool:
        proxy.bytes_per_second = 500_000
        enqueue(app)
        with App(f"{url}read_timeout={read_timeout}&timeout=0.1") as slow_app:
            transfer = pool.submit(enqueue, slow_app) if call == "enqueue" else pool.submit(claim, slow_app.store, 40)
            while wait([transfer], 0.2).not_done:
                app.store._engine.write(lambda session: session.lock_queues(["q"]))
            assert len(transfer.result()) == 40
        deliveries = claim(app.store, 80)[40:] if call == "enqueue" else transfer.result()
    assert [text.encode() in delivery.body for delivery in deliveries] == [True] * 40
    assert "ended a database session" not in caplog.text


@pytest.mark.parametrize("side", ["postgresql"], indirect=True)
@pytest.mark.parametrize("view", ["pg_stat_activity", "pg_locks", "pg_stat_user_tables"])
def test_doctor_only_warns_of_a_statistics_view_that_it_may_not_read(side, location, view):
    with App(side.url(location, user=side.create_writer(location))) as app:
        usual_findings = app.store.checkup()
        side.execute(f"REVOKE SELECT ON {view} FROM PUBLIC")
        try:
            findings = [finding for finding in app.store.checkup() if finding not in usual_findings]
        finally:
            side.execute(f"GRANT SELECT ON {view} TO PUBLIC")
    assert {(finding.level, view in finding.text) for finding in findings} == {("warning", True)}


def test_claim_receives_large_bodies_after_its_commit(side, location):
    with App(side.url(location)) as app:
        enqueue_large_batch(app)
        with lost_during(side, location, lambda lost_app: claim(lost_app.store), in_request=False):
            assert side.execute(f"SELECT count(*) FROM taskmq_tasks WHERE state={RUNNING}", location) == [(10,)]
