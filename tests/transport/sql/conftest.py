"""Servers for tests of the SQL stores beyond the conformance suite."""

from __future__ import annotations

import uuid
from collections.abc import Iterator

import pytest

from taskmq.transport.base import Store
from taskmq.transport.registry import open_store
from tests.support.sql_servers import PostgresServer, postgres_server


@pytest.fixture
def server() -> PostgresServer:
    """Return the PostgreSQL server that the tests of this process share."""
    return postgres_server()


@pytest.fixture
def url(server: PostgresServer) -> str:
    """Return the URL of an empty store on that server."""
    return server.url(server.place(uuid.uuid4().hex))


@pytest.fixture
def store(url: str) -> Iterator[Store]:
    """Open the store at ``url``."""
    store = open_store(url)
    yield store
    store.close()
