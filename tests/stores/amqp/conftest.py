"""Fixtures for a broker and for the conformance kit in real time."""

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskmq import App
from tests.stores.amqp.real_time import RealTime
from tests.stores.factories import rabbitmq
from tests.support.mariadb_server import mariadb_server
from tests.support.rabbitmq_server import rabbitmq_server
from tests.support.sql_servers import postgres_server


@pytest.fixture
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RealTime]:
    """Return a kit for a new namespace. A parameter selects a factory other than the plain broker."""
    folder = tmp_path / f"q{uuid.uuid4().hex[:16]}"
    folder.mkdir()
    with RealTime(folder, getattr(request, "param", rabbitmq)) as real_time_kit:
        yield real_time_kit


def _state(kind: str, folder: Path) -> str:
    if kind == "postgresql":
        server = postgres_server()
        return server.url(server.place(str(folder)))
    if kind == "mariadb":
        return mariadb_server().url(mariadb_server().place(str(folder)))
    return f"sqlite:///{folder}/state.db"


@pytest.fixture
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[App]:
    kind = getattr(request, "param", "sqlite")
    app = App(rabbitmq_server().url(state=_state(kind, tmp_path)), namespace=uuid.uuid4().hex, lease=1.5)
    yield app
    app.store.flush()
    app.close()
