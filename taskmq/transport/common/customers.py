"""Orders within customers: tasks that have both ``ordered_by`` and ``partition`` (model.md §6).

Such a task belongs to its *order*, an ordered partition like any other, and names a parallel partition as its
*customer*. When the order could start that task, the store *lends* the task to the customer instead: the task enters
the customer's ready list, and the order counts as running. The customer's turns, weight, pause, ``max_running`` and
place at limit keys then apply to the task as to the customer's own tasks, and claims need no further rule.

* When the delivery ends, the task returns to its order first, so that retries and holds work as in any order.
* A lent task that still waits is *recalled* if its order is stopped, or gets a more urgent task before it has started.
* A task declares its customer's settings when it becomes due, and not again when it is lent (``declared_when_lent``).
* An order that has had a task with a customer gives no followers, because they would bypass the customer.

Stores lend and recall at the end of an operation and before a claim, for the changed orders in the sequence of their
first changes.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary

from msgspec.structs import replace

from taskmq._utils.clock import monotonic
from taskmq.errors import InvalidArgument
from taskmq.message import Message
from taskmq.queue import Partition
from taskmq.transport.base import Start, Store, Transport, WorkerInfo
from taskmq.transport.common.capabilities import SUPPORTED_STORES
from taskmq.transport.common.limit_encoding import rate_in

log = logging.getLogger("taskmq")

WORKER_CHECK_INTERVAL = 5.0
"""Seconds for which a producer remembers whether a worker of an earlier version is alive."""

_checks: WeakKeyDictionary[Store, tuple[float, bool]] = WeakKeyDictionary()


def require_partition_rates(store: Transport, partitions: Iterable[Partition | None]) -> None:
    """Raise InvalidArgument if a partition has a rate that the store would ignore."""
    if not store.capabilities.shares and any(partition and partition.rate for partition in partitions):
        raise InvalidArgument(f"the store {store.name} does not support the rate of a partition; {SUPPORTED_STORES} do")


def require_customers(store: Transport, messages: Sequence[Message]) -> None:
    """Raise InvalidArgument if a message has a customer, or a partition's rate, that the store would ignore."""
    require_partition_rates(store, (message.customer or message.partition for message in messages))
    if not store.capabilities.customers and any(message.customer is not None for message in messages):
        raise InvalidArgument(
            f"the store {store.name} does not support partition together with ordered_by, debounce or "
            f"overlap='queue': pass only one of them, or use one of {SUPPORTED_STORES}"
        )


def stored_partitions(
    code: str | None, customer: str | None, weight: int | None, max_running: int | None, rate: str | None = None
) -> dict[str, Any]:
    """Return the fields of the message of a stored task. The settings are those of its customer, if it has one."""
    if code is None:
        return {"partition": None}
    settings = Partition(customer or code, weight, max_running, rate=rate_in(rate))
    return {"partition": settings} if customer is None else {"partition": Partition(code), "customer": settings}


def keep_partition_settings(store: Store, ticks: Sequence[Message]) -> Sequence[Message]:
    """Remove from the tasks of one schedule the settings that would replace those of their live partition.

    A schedule stores the settings of the time when it was defined, and other tasks may have declared newer ones.
    """
    if not ticks:
        return ticks
    field = "partition" if ticks[-1].customer is None else "customer"
    declared: Partition | None = getattr(ticks[-1], field)
    if declared is None or declared == Partition(declared.code):
        return ticks
    live_partitions = store.partitions(ticks[-1].queue, [declared.code], limit=1)
    if not live_partitions:
        return ticks
    max_running = None if live_partitions[0].max_running else declared.max_running
    missing_settings = Partition(
        declared.code, None, max_running, rate=None if live_partitions[0].rate else declared.rate
    )
    return [replace(tick, **{field: missing_settings}) if getattr(tick, field) == declared else tick for tick in ticks]


def earlier_workers(workers: Sequence[WorkerInfo]) -> list[str]:
    """Return the ids of the workers that know neither customers nor the current numbers of limit keys."""
    return [worker.id for worker in workers if not worker.fairness]


def for_live_workers(store: Store, messages: Sequence[Message]) -> list[Message]:
    """Return the messages, without their customers if the store or a live worker would not continue their orders."""
    has_customers = any(message.customer is not None for message in messages)
    if not has_customers or (store.capabilities.customers and not _has_earlier_workers(store)):
        return list(messages)
    return [replace(message, customer=None, same=message.same + message.customer_digests()) for message in messages]


def steps_for_live_workers(store: Store, piece: Start) -> Start:
    """Apply ``for_live_workers`` to the steps of a workflow."""
    further_pieces = [steps_for_live_workers(store, other) for other in piece.more]
    return replace(piece, messages=for_live_workers(store, piece.messages), more=further_pieces or ())


def _has_earlier_workers(store: Store) -> bool:
    with suppress(KeyError, TypeError):  # a wrapper of a store may not support weak references
        checked_at, has_earlier_workers = _checks[store]
        if monotonic() - checked_at < WORKER_CHECK_INTERVAL:
            return has_earlier_workers
    worker_ids = earlier_workers(store.workers())
    if worker_ids:
        log.warning(
            "worker %s runs an earlier version of taskmq, so tasks with both partition and ordered_by are stored "
            "with their order alone: upgrade the worker",
            ", ".join(worker_ids),
        )
    with suppress(TypeError):
        _checks[store] = monotonic(), bool(worker_ids)
    return bool(worker_ids)
