"""The store's use of redis-py's low-level connections."""

import gc
import secrets
import sys
import threading
import weakref
from typing import Any

import pytest
from redis.exceptions import AuthenticationError, ResponseError

from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Claim, Enqueue, Receipt
from taskmq._stores.redis.client import pipeline
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.settings import Settings
from taskmq._stores.redis.open import open_url
from taskmq._stores.redis.store import receipts
from taskmq.errors import OutcomeUnknown
from tests.support.servers import redis_server


def server(**options: Any) -> Server:
    return Server(Settings(redis_server().url(f"{secrets.token_hex(4)}:", **options)))


def message() -> Message:
    return Message(id=new_id(), queue="q", handler="h", body=b"{}")


def test_replies_of_any_size_and_kind_arrive_in_order() -> None:
    opened = server()
    with opened.connection() as connection:
        large = b"x" * 1_000_000
        commands = [("ECHO", large), ("NO-SUCH-COMMAND",), ("ECHO", "ü"), ("GET", b"none"), ("TIME",)]
        first, error, *other_replies, time = pipeline.exchange("", connection, commands)
    assert (first, other_replies, len(time)) == (large, ["ü".encode(), None], 2)
    assert type(error) is ResponseError
    opened.close()


def test_error_that_the_driver_takes_for_a_lost_connection_is_a_reply() -> None:
    opened = server()
    with opened.connection() as connection:
        rejected = ("EVAL", "return redis.error_reply('NOAUTH Authentication required.')", 0)
        error, echo = pipeline.exchange("", connection, [rejected, ("ECHO", "next")])
    assert (type(error), echo) == (AuthenticationError, b"next")
    opened.close()


def test_reply_timeout_leaves_outcome_unknown() -> None:
    opened = server(socket_timeout="0.1")
    connection = opened.take()
    opened.put(connection)
    with pytest.raises(OutcomeUnknown, match="Timeout"):
        opened.command("BLPOP", b"none", 5, idempotent=False)
    assert opened.take() is not connection
    opened.close()


def test_a_connection_is_used_for_a_minute_at_most(monkeypatch: pytest.MonkeyPatch) -> None:
    """Something on the way may have forgotten it, and a primary that became a replica does not say so to readers."""
    opened = server()
    connection = opened.take()
    opened.put(connection)
    assert opened.take() is connection
    opened.put(connection)
    monkeypatch.setattr("taskmq._stores.redis.client.connection.MAX_CONNECTION_AGE", 0.0)
    assert opened.take() is not connection
    opened.close()


def test_replaced_connection_frees_its_buffer_without_the_garbage_collector(monkeypatch: pytest.MonkeyPatch) -> None:
    """A quiet process may not collect its old objects for days, and replaces each connection every minute."""
    opened = server()
    connection = opened.take()
    parser = weakref.ref(connection._parser)
    opened.put(connection)
    del connection
    monkeypatch.setattr("taskmq._stores.redis.client.connection.MAX_CONNECTION_AGE", 0.0)
    gc.disable()
    try:
        opened.put(opened.take())
        assert parser() is None
    finally:
        gc.enable()
        opened.close()


def test_busy_connection_closes_on_return_to_closed_store() -> None:
    opened = server()
    connection = opened.take()
    closing = threading.Thread(target=opened.close)
    closing.start()
    closing.join()
    opened.put(connection)
    assert connection._sock is None


def test_garbage_collected_store_closes_connections(monkeypatch: pytest.MonkeyPatch) -> None:
    complaints: list[Any] = []
    monkeypatch.setattr(sys, "unraisablehook", complaints.append)
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    store.enqueue(Enqueue(messages=[message()]))
    gc.collect()
    del store
    gc.collect()
    assert complaints == []


def test_without_hiredis_the_driver_packs_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pipeline, "_pack", None)
    store = open_url(redis_server().url(f"{secrets.token_hex(4)}:"))
    sent = message()
    assert store.enqueue(Enqueue(messages=[sent])) == [Receipt(sent.id, False)]
    assert [d.id for d in store.claim(Claim(queues=["q"], limit=1, worker="w")).deliveries] == [sent.id]
    store.close()


def test_empty_response_means_all_messages_are_new() -> None:
    sent = [message(), message()]
    expected_receipts = [Receipt(enqueued.id, False) for enqueued in sent]
    assert receipts(sent, []) == receipts(sent, [b"", b""]) == expected_receipts
    assert receipts(sent, [b"", b"other"]) == [expected_receipts[0], Receipt("other", True)]
