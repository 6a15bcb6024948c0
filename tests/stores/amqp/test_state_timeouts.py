"""A request to a state database on PostgreSQL times out, and a lost response leaves no lock behind."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from taskmq import App
from taskmq.errors import TransportUnavailable
from tests.support.rabbitmq_server import GROUP, rabbitmq_server
from tests.support.sql_servers import postgres_server
from tests.system.torture.proxy import Proxy, Silence

pytestmark = GROUP

READ_TIMEOUT = 5


@pytest.fixture
def proxy():
    with closing(Proxy(f"{postgres_server().folder}/.s.PGSQL.5432")) as state_proxy:
        yield state_proxy


@pytest.fixture
def app(proxy, tmp_path):
    options = f"read_timeout={READ_TIMEOUT}&options=-csearch_path%3D{postgres_server().place(str(tmp_path))}"
    url = rabbitmq_server().url(state=f"postgresql://postgres@127.0.0.1:{proxy.port}/postgres?{options}")
    with closing(App(url, namespace=uuid.uuid4().hex)) as proxied_app:
        proxied_app.ref("send").enqueue()
        yield proxied_app
        proxied_app.store.flush()


def silence_after_insert():
    """Return a silence that loses the response to an INSERT, while the server's session keeps its locks."""
    return Silence(lambda data, is_request: 0 if not is_request and b"INSERT 0" in data else None)


@pytest.mark.parametrize("keys", ["a", "abc"])
def test_enqueue_times_out_and_its_keys_become_free(app, proxy, keys):
    def enqueue():
        return app.enqueue_many(app.ref("send").using(key=key).message() for key in keys)

    proxy.silence = silence_after_insert()
    with ThreadPoolExecutor(1) as threads:
        try:
            with pytest.raises(TransportUnavailable, match="no response"):
                threads.submit(enqueue).result(20)
            assert [handle.duplicate for handle in threads.submit(enqueue).result(20)] == [False] * len(keys)
        finally:
            proxy.cut()


def test_worker_stores_its_outcome_on_another_connection(app, proxy):
    double = app.task(name="double", queue="numbers")(lambda number: 2 * number)
    proxy.silence = silence_after_insert()
    with app.worker(queues=["numbers"]):
        try:
            assert [double.enqueue(number).result(20) for number in (1, 2)] == [2, 4]
            assert proxy.silence.has_begun.is_set()
        finally:
            proxy.cut()


def test_deletion_may_take_longer_than_the_read_timeout(app):
    app.ref("send").using(key="k").enqueue()
    state_db = app.store._state_db
    with state_db._database.write() as connection:
        connection.exec_driver_sql(
            "CREATE FUNCTION delay() RETURNS trigger LANGUAGE plpgsql AS "
            f"$$BEGIN PERFORM pg_sleep({READ_TIMEOUT + 1}); RETURN OLD; END$$; "
            "CREATE TRIGGER delay BEFORE DELETE ON taskmq_amqp_tasks FOR EACH ROW EXECUTE FUNCTION delay()"
        )
    state_db.forget_queue("default")
    assert list(app.tasks()) == []


def test_request_that_times_out_behind_a_lock_leaves_no_waiting_session(app):
    with app.store._state_db._database.write() as migration:
        migration.exec_driver_sql("SET LOCAL idle_in_transaction_session_timeout = 0; LOCK TABLE taskmq_amqp_tasks")
        with pytest.raises(TransportUnavailable, match="lock timeout"):
            app.store.get(["0" * 32])
        waiters = "SELECT count(*) FROM pg_locks WHERE NOT granted AND relation = 'taskmq_amqp_tasks'::regclass"
        assert migration.exec_driver_sql(waiters).scalar_one() == 0
