from contextlib import closing

import pytest

from taskmq import App
from taskmq._worker.execution.loop import LoopThread
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.unit.operate.actions.shop import Shop


@pytest.fixture(params=["memory", "sqlite", "postgresql", "mariadb", "redis", "redis-cluster"])
def shop(request, tmp_path_factory):
    clock, loop = FakeClock(), LoopThread()
    with closing(App("memory://", lease="1h")) as app:
        app._store = STORES[request.param](clock, tmp_path_factory.mktemp("families"))
        yield Shop(app, clock, loop)
    loop.stop(10)
