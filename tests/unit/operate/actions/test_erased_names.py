"""A complete erasure leaves the customer's name nowhere in the store."""

import sqlite3
from contextlib import closing

import pytest

from taskmq import App, QueueConfig
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from tests.stores.factories import URLS

NAME = "kim@example.org"


def dump(app, store_name):
    if store_name == "sqlite":
        with closing(sqlite3.connect(app.config.url.removeprefix("sqlite:///").partition("?")[0])) as database:
            return "".join(database.iterdump())
    command = app.store._runner.command
    keys = command("KEYS", app.config.url.partition("prefix=")[2] + "*")
    reads = {b"string": ("GET",), b"hash": ("HGETALL",), b"zset": ("ZRANGE", 0, -1), b"set": ("SMEMBERS",)}
    commands = [(key, reads.get(command("TYPE", key), ("LRANGE", 0, -1))) for key in keys]
    return repr([(key, command(name, key, *arguments)) for key, (name, *arguments) in commands])


@pytest.mark.parametrize("store_name", ["sqlite", "redis"])
def test_erasure_deletes_the_time_that_a_customer_has_used(store_name, tmp_path):
    with App(URLS[store_name](tmp_path), queues={"default": QueueConfig(share="time")}) as app:
        app.enqueue_many(app.ref("deliver").using(partition=name).message() for name in (NAME, "bolt") * 2)
        deliveries = app.store.claim(Claim(queues=["default"], limit=4, worker="w")).deliveries
        app.store.settle(Settle(items=[Settlement(delivery, Ack(), ran_for=50_000) for delivery in deliveries]))
        assert NAME in dump(app, store_name)
        assert app.customer(NAME).erase().remaining == []
        assert NAME not in dump(app, store_name)
        assert "bolt" in dump(app, store_name)
