"""A MariaDB database that was copied, or whose server has unusual settings."""

from contextlib import closing

import pymysql
import pytest

from taskmq import App
from taskmq._stores.sql.mysql import diagnostics
from tests.support.mariadb_server import mariadb_server


def test_new_tasks_sort_after_the_waiting_ones_when_only_rows_were_copied(tmp_path):
    server = mariadb_server()
    database, seqs = server.place(str(tmp_path)), []
    for _ in range(2):
        with App(server.url(database)) as app:
            seqs += [app.ref("book", ordered_by="account").enqueue().info().seq for _ in range(3)]
        server.execute("TRUNCATE taskmq_seqs", database)  # resets the counter
    assert seqs == sorted(set(seqs))


def test_sql_safe_updates_fails_no_enqueue_and_stays_set_for_the_caller(tmp_path, request):
    server = mariadb_server()
    database = server.place(str(tmp_path))
    request.addfinalizer(lambda: server.execute("SET GLOBAL sql_safe_updates=0"))
    server.execute("SET GLOBAL sql_safe_updates=1")
    connection = pymysql.connect(unix_socket=str(server.socket), user="root", database=database)
    with App(server.url(database)) as app, closing(connection), connection.cursor() as cursor:
        book = app.task(name="book", partition="acme")(lambda: 7)
        handles = [book.enqueue(), book.using(connection=connection).enqueue()]
        connection.commit()
        cursor.execute("SELECT @@sql_safe_updates")
        assert cursor.fetchall() == ((1,),)
        with app.worker():
            assert [handle.result(30) for handle in handles] == [7, 7]


@pytest.mark.parametrize(("value", "count"), [(0, 0), ("OFF", 0), (1, 1), ("ON", 1), ("NO_LOCK", 1)])
def test_read_only_may_be_a_word_as_in_mariadb_12(value, count):
    assert len([*diagnostics.replica(lambda statement: [(value,)])]) == count
