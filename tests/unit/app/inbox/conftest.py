"""Apps with an inbox. ``DATABASE+STORE`` has the inbox in another database than the tasks."""

import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App
from taskmq._worker.services import inbox
from tests.support.inbox import ENGINES, Sender
from tests.support.redis_cluster import redis_cluster
from tests.support.servers import redis_server


@pytest.fixture(params=[*ENGINES, "postgresql+redis"])
def layout(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture
def sender(layout: str, tmp_path: Path) -> Iterator[Sender]:
    with closing(Sender(layout.partition("+")[0], tmp_path, has_store="+" not in layout)) as sender:
        yield sender


@pytest.fixture
def make_app(layout: str, sender: Sender, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., App]]:
    """Return a function that creates apps with the same store and inbox, whose workers reject rows quickly."""
    monkeypatch.setattr(inbox, "REJECTION_DELAY", 0.1)
    urls = {"url": sender.url}
    if store := layout.partition("+")[2]:
        server = redis_server() if store == "redis" else redis_cluster()
        urls = {"url": server.url(f"{uuid.uuid4().hex}:"), "inbox_url": sender.url}
    with ExitStack() as apps:

        def make(**settings: Any) -> App:
            return apps.enter_context(App(**{**urls, "inbox": sender.name, **settings}))

        yield make


@pytest.fixture
def app(make_app: Callable[..., App]) -> App:
    return make_app()
