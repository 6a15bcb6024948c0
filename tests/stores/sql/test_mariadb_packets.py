"""Requests that exceed the server's ``max_allowed_packet``."""

import pymysql
import pytest

from taskmq import App, IdempotencyConflict, RequestRejected, TaskFailed
from tests.support.mariadb_server import mariadb_server


@pytest.fixture
def app(tmp_path):
    server = mariadb_server()
    url = server.url(server.place(str(tmp_path)))
    ((original_limit,),) = server.execute("SELECT @@max_allowed_packet")
    server.execute("SET GLOBAL max_allowed_packet=65536")
    try:
        with App(url) as app:
            yield app
    finally:
        server.execute(f"SET GLOBAL max_allowed_packet={original_limit}")


def test_oversized_result_fails_only_its_own_task(app):
    @app.task(name="render")
    def render(size):
        return "x" * size

    oversized = render.enqueue(250_000)
    handles = [render.enqueue(20_000) for _ in range(6)]
    with app.worker():
        assert [len(handle.result(timeout=60)) for handle in handles] == [20_000] * 6
        with pytest.raises(TaskFailed, match="max_allowed_packet"):
            oversized.result(timeout=60)


def test_oversized_enqueue_is_rejected(app):
    with pytest.raises(RequestRejected, match="limit is 65,536"):
        app.ref("render").enqueue("é" * 50_000)
    app.ref("render").enqueue("small")


def test_oversized_enqueue_leaves_the_callers_transaction_usable(app, tmp_path):
    server, render = mariadb_server(), app.ref("render")
    with pymysql.connect(unix_socket=server.socket, user="root", database=server.place(str(tmp_path))) as connection:
        render.using(connection=connection).enqueue("before")
        with pytest.raises(RequestRejected, match="limit is 65,536"):
            render.using(connection=connection, key="report").enqueue("é" * 50_000)
        render.using(connection=connection, key="report").enqueue("after")
        connection.commit()
    assert sorted(task.args for task in app.tasks()) == [["after"], ["before"]]


def test_batch_above_the_limit_is_sent_in_parts_and_stays_atomic():
    server = mariadb_server()
    with App(server.url(server.place("large_batch"))) as app:
        task = app.ref("job", partition="acme")
        messages = [task.message(number, "x" * 200_000) for number in range(90)]  # above the default of 16 MiB
        task.using(key="used").enqueue()
        with pytest.raises(IdempotencyConflict):
            app.enqueue_many([*messages, task.using(key="used").message("other")])
        assert sum(queue.ready + queue.scheduled for queue in app.store.stats()) == 1
        handles = app.enqueue_many(messages)
        records = app.store.get([handle.id for handle in handles])
        assert [record.args[0] for record in sorted(records, key=lambda record: record.seq)] == list(range(90))


def test_parts_of_a_batch_are_measured_in_bytes(app):
    handles = app.enqueue_many(app.ref("job", partition="acme").message("漢" * 4000) for _ in range(40))
    assert [task.args for task in app.store.get([handle.id for handle in handles])] == [["漢" * 4000]] * 40
