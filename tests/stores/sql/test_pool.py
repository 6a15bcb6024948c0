"""The pool of connections to a database server."""

import threading
import time
from typing import Any

import pytest

from taskmq._stores.connections.reconnect import ServerUnreachable
from taskmq._stores.sql.networked.pool import Pool
from taskmq.errors import TransportUnavailable


class Connection:
    def close(self) -> None:
        """Nothing to end."""


def pool(size: int = 1, timeout: float = 30.0) -> Pool[Connection]:
    return Pool(Connection, lambda _: True, lambda *_: True, size, timeout)


def test_connections_are_granted_in_fifo_order() -> None:
    """A thread that releases a connection and immediately requests another queues behind the waiting threads."""
    shared = pool()
    order: list[str] = []

    def wait_for_it(name: str) -> None:
        with shared.connection():
            order.append(name)

    waiters: list[threading.Thread] = []
    with shared.connection():
        for name in ("first", "second"):
            thread = threading.Thread(target=wait_for_it, args=(name,))
            thread.start()
            waiters.append(thread)
            while len(shared._waiting) < len(waiters):
                threading.Event().wait(0.001)
    with shared.connection():
        order.append("again")
    for thread in waiters:
        thread.join()
    assert order == ["first", "second", "again"]


def test_busy_pool_times_out() -> None:
    shared = pool(timeout=0.01)
    with shared.connection(), pytest.raises(TransportUnavailable, match="all 1 connections"), shared.connection():
        pass
    with shared.connection():
        pass


def test_failed_connect_releases_slot() -> None:
    tries: list[Any] = []

    def connect() -> Connection:
        tries.append(None)
        if len(tries) == 1:
            raise TransportUnavailable("not there")
        return Connection()

    shared = Pool(connect, lambda _: True, lambda *_: True, 1, 1.0)
    with pytest.raises(TransportUnavailable, match="not there"), shared.connection():
        pass
    with shared.connection():
        pass


def test_a_part_of_a_pool_leaves_connections_for_the_other_parts():
    shared = pool(size=2, timeout=0.01)
    writers, readers = shared.part(1), shared.part(1)
    with writers.connection():
        with pytest.raises(TransportUnavailable), writers.connection():
            pass
        with readers.connection(), pytest.raises(TransportUnavailable), shared.connection():
            pass


def test_spare_connections_are_closed(monkeypatch):
    shared = pool(size=3)
    with shared.connection(), shared.connection(), shared.connection():
        pass
    assert len(shared._idle) == 3
    monkeypatch.setattr("taskmq._stores.sql.networked.pool.SPARE_TIMEOUT", 0.0)
    with shared.connection():
        pass
    assert len(shared._idle) == 1


def limited_pool(limit):
    """Return a pool whose server allows ``limit`` connections, and the list of its attempts to connect."""
    attempts = []

    def connect():
        attempts.append(time.monotonic())
        if len(attempts) > limit:
            raise ServerUnreachable("the database: no connection: too many clients")
        return Connection()

    return Pool(connect, lambda _: True, lambda *_: True, 4, 30.0), attempts


@pytest.mark.simulated
def test_renewals_get_the_only_connection_although_another_thread_keeps_asking_for_it():
    shared, attempts = limited_pool(1)
    renewers, end = shared.separate(1), time.monotonic() + 5

    def claim():
        while time.monotonic() < end:
            with shared.connection():
                time.sleep(0.1)

    thread = threading.Thread(target=claim)
    thread.start()
    for _ in range(10):
        time.sleep(0.25)
        began = time.monotonic()
        with renewers.connection():
            assert time.monotonic() - began <= 0.11
    thread.join()
    assert len(attempts) <= 6


@pytest.mark.simulated
def test_wait_for_a_connection_in_a_shortage_ends_with_an_error_that_names_it():
    shared, _ = limited_pool(1)
    with shared.connection(), pytest.raises(TransportUnavailable, match="too many clients"), shared.connection():
        pass


@pytest.mark.simulated
def test_outage_is_reported_without_a_wait_if_no_connection_is_left():
    errors = [ServerUnreachable("no connection"), None]

    def connect():
        if error := errors.pop():
            raise error
        return Connection()

    shared, began = Pool(connect, bool, lambda *_: True, 4, 30.0), time.monotonic()
    with shared.connection():
        shared.clear()  # as after a lost connection
    with pytest.raises(ServerUnreachable, match="no connection"), shared.separate(1).connection():
        pass
    assert time.monotonic() - began < 0.01
