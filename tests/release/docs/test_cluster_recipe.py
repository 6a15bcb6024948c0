"""The recipe that divides customers among the queues of a Redis Cluster."""

import re
from collections import Counter, defaultdict

from redis.crc import key_slot

from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from tests.release.docs.pages import PAGES
from tests.support.redis_cluster import redis_cluster


def test_customers_keep_their_orders_and_plans_on_three_masters(monkeypatch):
    cluster, recipe = redis_cluster(), {"__name__": "recipe"}
    monkeypatch.setenv("TASKMQ_URL", cluster.url("recipe:"))
    (code,) = re.findall(r"```python\n(import zlib.*?)```", PAGES["redis.md"].read_text(), re.DOTALL)
    exec(code, recipe)
    queues, enqueue = recipe["QUEUES"], recipe["enqueue_sync"]
    assert sorted(Counter(cluster.node_of(key_slot(name.encode())).port for name in queues).values()) == [2, 2, 2]
    plans = {"acme": 5} | {f"customer{number}": 2 for number in range(20)}
    assert set(map(recipe["queue_of"], plans)) == set(queues)
    with recipe["app"] as app:
        with app.worker(queues=queues):  # stores the queues' plans
            enqueue("acme", 0).result(timeout=30)
        orders = {f"!{name}/{n}": [enqueue(name, n).id for _ in range(2)] for name in plans for n in range(6)}
        started, most_running = defaultdict(list), Counter()
        while deliveries := app.store.claim(Claim(queues=queues, limit=100, worker="w", runs=False)).deliveries:
            assert len({delivery.partition for delivery in deliveries}) == len(deliveries)
            most_running |= Counter(delivery.partition[1:].partition("/")[0] for delivery in deliveries)
            for delivery in deliveries:
                started[delivery.partition].append(delivery.id)
            app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
        app.store.flush()
    assert (started, most_running) == (orders, plans)
