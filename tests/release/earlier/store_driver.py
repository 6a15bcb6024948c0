"""Run store operations at the times that the caller names, one JSON line each."""

import json
import sys

from taskmq import App, Limit
from taskmq._stores.base import Claim, Enqueue, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq.outcome import Ack
from taskmq.testing.clock import FakeClock

if __name__ == "__main__":
    clock, deliveries = FakeClock(), []
    store, task = open_store(sys.argv[1], clock=clock), App("memory://").ref("handler")
    for line in sys.stdin:
        seconds, operation, *arguments = json.loads(line)
        clock.advance(seconds)
        if operation == "enqueue":
            queue, partition, priority, limit = arguments
            message = task.using(queue=queue, partition=partition, priority=priority, limit=Limit(**limit)).message()
            store.enqueue(Enqueue(messages=[message]))
            ids = [message.id]
        elif operation == "claim":
            claimed = store.claim(Claim(queues=arguments, limit=3, worker="worker", lease=10**10)).deliveries
            deliveries += claimed
            ids = [delivery.id for delivery in claimed]
        else:
            assert all(store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries])))
            ids, deliveries = [delivery.id for delivery in deliveries], []
        print(json.dumps(ids), flush=True)
