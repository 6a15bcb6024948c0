"""A worker opens the steps of a large workflow between its claims."""

from taskmq import App
from taskmq.outcome import Ack
from taskmq.transport.base import Reserve, Settle, Settlement
from tests.support.servers import redis_server

CLAIM = Reserve(queues=["default"], limit=1, worker="w", runs=False)


def test_claim_returns_before_all_steps_are_open():
    with App(redis_server().url("fan-out:")) as app:
        work = app.task(name="work")(lambda *arguments: None)
        first = work.step()
        app.start([work.step(first) for _ in range(1500)])
        (delivery,) = app.store.reserve(CLAIM).deliveries
        _, reserved = app.store.settle_and_reserve(Settle(items=[Settlement(delivery, Ack())]), CLAIM)
        assert (len(reserved.deliveries), reserved.more) == (1, True)
        assert 1000 < app.store.stats()[0].ready < 1400
        app.store.reserve(CLAIM)
        assert app.store.stats()[0].ready == 1498
        app.store.flush()
