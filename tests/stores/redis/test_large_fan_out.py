"""A worker opens the steps of a large workflow between its claims."""

from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from tests.support.servers import redis_server

CLAIM = Claim(queues=["default"], limit=1, worker="w", runs=False)


def test_claim_returns_before_all_steps_are_open():
    with App(redis_server().url("fan-out:")) as app:
        work = app.task(name="work")(lambda *arguments: None)
        first = work.step()
        app.start([work.step(first) for _ in range(1500)])
        (delivery,) = app.store.claim(CLAIM).deliveries
        _, claimed = app.store.settle_and_claim(Settle(items=[Settlement(delivery, Ack())]), CLAIM)
        assert (len(claimed.deliveries), claimed.more) == (1, True)
        assert 1000 < app.store.stats()[0].ready < 1400
        app.store.claim(CLAIM)
        assert app.store.stats()[0].ready == 1498
        app.store.flush()
