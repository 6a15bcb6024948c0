"""Servers for tests of the SQL stores beyond the conformance suite."""

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from functools import partial

import pytest

from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq.testing.clock import FakeClock
from tests.support.mariadb_server import mariadb_server
from tests.support.pgbouncer import pgbouncer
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


@pytest.fixture(params=["postgresql", "mariadb"])
def open_process(request: pytest.FixtureRequest) -> Iterator[Callable[..., Store]]:
    """Return a function that opens the same empty store again, as another process would. All share a test clock."""
    database_server = mariadb_server() if request.param == "mariadb" else postgres_server()
    location, clock = database_server.place(uuid.uuid4().hex), FakeClock()
    url_of = partial(pgbouncer().url, prepared="off") if request.param == "pgbouncer" else database_server.url
    with ExitStack() as stack:
        yield lambda **options: stack.enter_context(closing(open_store(url_of(location, **options), clock=clock)))
