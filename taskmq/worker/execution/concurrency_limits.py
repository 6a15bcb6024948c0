"""Decide whether an attempt must last until its threads have returned. This is asked only while one still runs."""

from __future__ import annotations

from collections.abc import Callable

from taskmq._actions.partitions import find_partition
from taskmq.errors import TaskMQError
from taskmq.message import BatchDelivery, Delivery
from taskmq.transport.base import Store
from taskmq.transport.protocols.limit_rules import stored_rules


def limits_concurrency(open_store: Callable[[], Store], delivery: Delivery) -> bool:
    """Return whether a task has an order, or counts against the concurrency of its limit key, customer or queue."""
    items = delivery.items if isinstance(delivery, BatchDelivery) else [delivery]
    if any(item.ordered for item in items):
        return True
    limited_ids = [item.id for item in items if item.limit_key is not None]
    try:
        store = open_store()
        limits = [task.limit for task in store.get(limited_ids) if task is not None] if limited_ids else []
        customers = {item.partition for item in items if item.partition is not None}
        return (
            any(limit is None or stored_rules(store).current(limit).n for limit in limits)
            or any(stats.config.max_running for stats in store.stats([delivery.queue]))
            or any(info.max_running for code in customers for info in find_partition(store, delivery.queue, code))
        )
    except TaskMQError:  # the store is unreachable, or does not let this worker read the numbers
        return bool(limited_ids)
