"""A process to which PostgreSQL allows one connection uses that connection for its work."""

from taskmq import App
from taskmq._stores.sql.networked.wakeup import Waiters
from tests.stores.sql.reads import new_place
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until
from tests.system.torture.shortages import one_postgresql_connection


def test_listener_gives_up_the_only_connection():
    server = postgres_server()
    schema = new_place(server)
    with one_postgresql_connection(server, schema) as (url, _), App(url) as app:
        app.ref("send").enqueue()
        engine = app.store._engine
        engine._shared.clear()  # as after an outage, from which the listener recovers first
        engine._listener.listen("channel", Waiters())
        until(lambda: engine._listener.is_listening("channel"))
        assert app.ref("send").enqueue().state() == "QUEUED"
