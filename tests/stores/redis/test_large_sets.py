"""Large sorted sets are read in pieces."""

from taskmq import App
from taskmq._stores.base import Claim
from tests.support.servers import RedisServer


def test_no_partition_is_missed_while_others_leave_the_set(monkeypatch):
    monkeypatch.setattr("taskmq._stores.redis.inspect.PIECE_SIZE", 10)
    monkeypatch.setattr("taskmq._stores.redis.inspect.PIECE_OVERLAP", 1)
    codes = [f"customer-{number:02}" for number in range(45)]
    server = RedisServer()
    try:
        with App(server.url()) as app, App(server.url()) as other:
            app.enqueue_many([app.ref("work").using(partition=code).message() for code in codes])
            runner, claimed = app.store._runner, set()
            send = runner.command

            def send_and_claim(*command):
                reply = send(*command)
                if command[0] == "ZRANGE" and len(claimed) < 15:
                    deliveries = other.store.claim(Claim(queues=["default"], limit=3, worker="w")).deliveries
                    claimed.update(delivery.partition for delivery in deliveries)
                return reply

            monkeypatch.setattr(runner, "command", send_and_claim)
            listed = {partition.code for partition in app.store.partitions("default")}
    finally:
        server.stop()
    assert len(claimed) == 15
    assert listed >= set(codes) - claimed
