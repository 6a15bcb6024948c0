"""Run store operations at the times that the caller names, one JSON line each. It also runs with 1.1."""

import json
import sys

from taskmq import App, Limit, Partition, QueueConfig
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock

try:
    from taskmq._stores.base import Claim, Enqueue, Settle, Settlement
    from taskmq._stores.registry import open_store

    ENQUEUE, CLAIM = "enqueue", "claim"
except ImportError:  # a release before 2.0
    from taskmq.transport.base import Publish as Enqueue
    from taskmq.transport.base import Reserve as Claim
    from taskmq.transport.base import Settle, Settlement
    from taskmq.transport.registry import open_store

    ENQUEUE, CLAIM = "publish", "reserve"

if __name__ == "__main__":
    clock, deliveries = FakeClock(), []
    store, task = open_store(sys.argv[1], clock=clock), App("memory://").ref("handler")
    enqueue, claim = getattr(store, ENQUEUE), getattr(store, CLAIM)
    for line in sys.stdin:
        seconds, operation, *arguments = json.loads(line)
        clock.advance(seconds)
        if operation == "enqueue":
            queue, partition, priority, limit = arguments
            message = task.using(queue=queue, partition=partition, priority=priority, limit=Limit(**limit)).message()
            enqueue(Enqueue(messages=[message]))
            ids = [message.id]
        elif operation == "enqueue_in_order":
            customer, order, rate = arguments
            partition = Partition(customer, rate=rate) if rate else customer
            message = task.using(queue="a", partition=partition, ordered_by=order).message()
            enqueue(Enqueue(messages=[message]))
            ids = [message.id]
        elif operation == "share":
            store.configure_queues({"a": QueueConfig(order=arguments[0], share="time")})
            ids = []
        elif operation == "configure":
            store.change_queue("a", arguments[0])
            ids = []
        elif operation == "claim":
            claimed = claim(Claim(queues=arguments, limit=3, worker="worker", lease=10**10)).deliveries
            deliveries += claimed
            ids = [delivery.id for delivery in claimed]
        else:
            assert all(store.settle(Settle(items=[Settlement(delivery, Ack(), *arguments) for delivery in deliveries])))
            ids, deliveries = [delivery.id for delivery in deliveries], []
        print(json.dumps(ids), flush=True)
