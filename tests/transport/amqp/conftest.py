"""Fixtures for a broker and for the conformance kit in real time."""

from __future__ import annotations

import uuid
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.stores import rabbitmq
from tests.transport.amqp.real_time import RealTime


@pytest.fixture
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[RealTime]:
    """Return a kit for a new namespace. A parameter selects a factory other than the plain broker."""
    folder = tmp_path / f"q{uuid.uuid4().hex[:16]}"
    folder.mkdir()
    with RealTime(folder, getattr(request, "param", rabbitmq)) as real_time_kit:
        yield real_time_kit
