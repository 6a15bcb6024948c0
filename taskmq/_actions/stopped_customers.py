"""Show and configure a customer whose orders are all stopped (transport/customers.py).

No task is lent to such a customer, so the store has no partition for it. It is found through its orders.
"""

from __future__ import annotations

from taskmq._actions.purges import WAITING
from taskmq.queue import Partition
from taskmq.transport.base import MAX_PAGE_SIZE, MAX_SCANNED, Find, PartitionInfo, Store
from taskmq.transport.limit_control import ResetsPartitions
from taskmq.transport.limit_rules import DefinesLimits
from taskmq.transport.markers import supports


def stopped_customer_info(store: Store, queue: str, code: str) -> PartitionInfo | None:
    """Return the status of a partition that is not live, or None unless it is the customer of a stopped order."""
    if not _has_stopped_order(store, queue, code):
        return None
    declared = _declared_settings(store, queue, code)
    return PartitionInfo(
        queue=queue,
        code=code,
        ordered=False,
        weight=declared.weight or 1,
        waiting=0,
        running=0,
        max_running=declared.max_running,
    )


def change_stopped_customer(store: Store, queue: str, code: str, weight: int | None, max_running: int | None) -> bool:
    """Configure a partition that is not live. Return False unless it is the customer of a stopped order."""
    return _has_stopped_order(store, queue, code) and create_or_change_partition(
        store, queue, code, weight, max_running
    )


def create_or_change_partition(
    store: Store, queue: str, code: str, weight: int | None, max_running: int | None
) -> bool:
    """Configure a partition, and create it if it is not live."""
    declared = _declared_settings(store, queue, code)
    return supports(store, ResetsPartitions) and store.change_partition(queue, code, weight, max_running, declared)


def _has_stopped_order(store: Store, queue: str, code: str) -> bool:
    if code.startswith("!") or not store.capabilities.customers:
        return False
    after = None
    while page := store.partitions(queue, stopped=True, after=after, limit=MAX_PAGE_SIZE):
        heads = store.get([info.head for info in page if info.ordered and info.head is not None])
        if any(head is not None and head.customer == code for head in heads):
            return True
        after = page[-1].code
    return False


def _declared_settings(store: Store, queue: str, code: str) -> Partition:
    """Return the settings that the customer's newest waiting task declares."""
    tasks = store.find(Find(queue=queue, partition=code, states=WAITING, limit=1, look=MAX_SCANNED)).tasks
    messages = store.waiting_messages(queue, [tasks[0].id]) if tasks and supports(store, DefinesLimits) else []
    return next((message.customer for message in messages if message.customer is not None), Partition(code))
