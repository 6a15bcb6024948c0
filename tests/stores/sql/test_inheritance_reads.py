"""A handler passes its customer on without reading that customer's backlog."""

import sqlite3
import threading
from collections import Counter

from taskmq import App

STEPS_PER_CALLBACK = 100


def test_cost_of_inheriting_a_customer_does_not_grow_with_its_backlog(tmp_path, monkeypatch):
    callbacks_by_thread, connect = Counter(), sqlite3.connect

    def connect_with_counter(*args, **kwargs):
        connection = connect(*args, **kwargs)
        connection.set_progress_handler(lambda: callbacks_by_thread.update([threading.get_ident()]), STEPS_PER_CALLBACK)
        return connection

    def measure(backlog):
        with App(f"sqlite:///{tmp_path}/{backlog}.db?synchronous=off") as app:
            wait = app.task(name="wait")(lambda: None)

            @app.task(name="first", partition="acme", priority=9)
            def first():
                app.queue("default").pause()
                before = callbacks_by_thread[threading.get_ident()]
                assert wait.enqueue().info().partition == "acme"
                return callbacks_by_thread[threading.get_ident()] - before

            app.enqueue_many(wait.using(partition="acme").message() for _ in range(backlog))
            handle = first.enqueue()
            with app.worker(concurrency=1, prefetch=0):
                return handle.result(timeout=60)

    monkeypatch.setattr(sqlite3, "connect", connect_with_counter)
    assert 0 < measure(3000) < 2 * measure(10) + 20
