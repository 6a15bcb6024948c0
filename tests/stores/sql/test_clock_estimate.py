"""A client's estimate of the server's time does not change the state of a new task."""

from contextlib import closing

from taskmq import TaskState
from taskmq._stores.registry import open_store
from tests.stores.sql.helpers import enqueue
from tests.support.sql_servers import postgres_server


def test_new_task_is_queued_although_the_estimate_is_behind(tmp_path, monkeypatch):
    server = postgres_server()
    with closing(open_store(server.url(server.place(str(tmp_path))))) as store:
        earlier = store.now() - 1_000_000
        (receipt,) = enqueue(store)
        monkeypatch.setattr(store._clock, "now", lambda: earlier)
        assert store.get([receipt.id])[0].state is TaskState.QUEUED
