"""PostgreSQL-specific errors. The rest are in test_open_errors.py and test_outages.py."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import psycopg
import pytest

from taskmq._stores.registry import open_store
from taskmq._stores.sql.postgresql import diagnostics
from taskmq._stores.sql.postgresql.session import PgSession
from taskmq.errors import TransportUnavailable
from tests.stores.sql.helpers import enqueue, work_off
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until


def test_a_serialization_failure_is_run_again(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """READ COMMITTED never causes this error on PostgreSQL, but a compatible server may still send it."""
    store = open_store(url)
    commit, failures = PgSession.commit, [3]

    def fail(session: PgSession) -> None:
        if failures[0]:
            failures[0] -= 1
            raise psycopg.errors.SerializationFailure("met")
        commit(session)

    monkeypatch.setattr(PgSession, "commit", fail)
    assert len(enqueue(store)) == 1
    failures[0] = 1000
    with pytest.raises(TransportUnavailable, match="nothing was stored"):
        enqueue(store)
    store.close()


def test_the_oldest_server_is_15() -> None:
    ((version,),) = postgres_server().execute("SHOW server_version_num")
    assert 150000 <= int(version) < 170000


def test_doctor_names_an_open_transaction_early_if_many_tasks_have_run(server, url, monkeypatch):
    lowered = diagnostics.OLDEST.replace(f"secs => {diagnostics.COSTLY_TRANSACTION})", "secs => 0)")
    monkeypatch.setattr(diagnostics, "OLDEST", lowered.replace(f">={diagnostics.COSTLY_DEAD_ROWS}", ">=200"))
    server.execute("VACUUM")

    def warnings():
        with closing(open_store(url)) as store:
            return [finding.text for finding in store.checkup() if finding.check == "snapshot"]

    with psycopg.connect(url) as backup:
        backup.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ, READ ONLY")
        backup.execute("SELECT 1")
        assert warnings() == []
        with closing(open_store(url)) as store:
            enqueue(store, 150)
            work_off(store)
        until(warnings, "the transaction is not reported")
        assert f"pid {backup.info.backend_pid}" in warnings()[0]


def test_doctor_names_a_queue_whose_lock_is_saturated(tmp_path):
    server = postgres_server()
    schema = server.place(str(tmp_path))
    stop = threading.Event()

    def hold_lock_repeatedly():
        with psycopg.connect(server.dsn(), options=f"-csearch_path={schema} -csynchronous_commit=off") as connection:
            while not stop.is_set():
                connection.execute("SELECT FROM taskmq_queues WHERE name='busy' FOR UPDATE")
                connection.execute("SELECT pg_sleep(0.05)")
                connection.commit()

    def saturated_queues():
        return [finding.queue for finding in store.checkup() if finding.check == "queue-lock"]

    with closing(open_store(server.url(schema))) as store, ThreadPoolExecutor(4) as pool:
        enqueue(store, 1, "busy")
        enqueue(store, 1, "idle")
        assert saturated_queues() == []
        try:
            for _ in range(4):
                pool.submit(hold_lock_repeatedly)
            until(lambda: saturated_queues() == ["busy"])
        finally:
            stop.set()
