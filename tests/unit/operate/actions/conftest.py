from contextlib import closing

import pytest

from taskmq import App
from taskmq._worker.execution.loop import LoopThread
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.unit.operate.actions.shop import Shop


@pytest.fixture(params=IMPLEMENTATIONS)
def shop(request, tmp_path_factory):
    clock, loop = FakeClock(), LoopThread()
    with closing(App("memory://", lease="1h")) as app:
        app._store = STORES[request.param](clock, tmp_path_factory.mktemp("families"))
        yield Shop(app, clock, loop)
    loop.stop(10)
