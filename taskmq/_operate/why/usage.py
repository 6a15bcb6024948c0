"""Select a bounded number of limit keys and customers for the metrics, and read their usage."""

from collections import defaultdict
from collections.abc import Iterable, Sequence
from heapq import nsmallest
from typing import NamedTuple

from taskmq._model.queue import Limit
from taskmq._operate.actions.partitions import partition_without_state
from taskmq._operate.why.backlogs import Backlogs
from taskmq._stores.base import MAX_PAGE_SIZE, Find, LimitInfo, PartitionInfo, Store
from taskmq._stores.common.limit_rules import stored_rules
from taskmq.state import TaskInfo, TaskState

MAX_SERIES = 100
"""The maximum number of limit keys in the metrics, and of pairs of a queue and a customer."""


class Usage(NamedTuple):
    """The selected limit keys and customers.

    * ``keys``: The state of each key, with the amount of its budget if it has one.
    * ``customers``: The status of each customer in a queue, with the start of its longest wait, or None.
    """

    keys: Sequence[tuple[LimitInfo, int | None]] = ()
    customers: Sequence[tuple[PartitionInfo, int | None]] = ()


def read_usage(store: Store, busy_keys: Sequence[LimitInfo], backlogs: Backlogs) -> Usage:
    """Read the keys and customers that have waiting tasks, and those of the newest and the running tasks."""
    if not store.facts.complete:
        return Usage()
    samples = (Find(limit=MAX_PAGE_SIZE), Find(states=[TaskState.RUNNING], limit=MAX_PAGE_SIZE))
    tasks = [task for sample in samples for task in store.find(sample).tasks]
    return Usage(_read_keys(store, busy_keys, tasks), _read_customers(store, backlogs, tasks))


def _read_keys(
    store: Store, busy_keys: Sequence[LimitInfo], tasks: Iterable[TaskInfo]
) -> list[tuple[LimitInfo, int | None]]:
    """Return the keys with the largest budgets, and then those with the largest backlogs."""
    parked_ids = [task_id for info in busy_keys for backlog in info.backlogs[:1] for task_id in backlog.next_ids[:1]]
    rules, parked_counts = stored_rules(store), {info.key: info.parked for info in busy_keys}
    limits: dict[str, Limit | None] = {key: rules.bounds(key) for key in parked_counts}
    for task in (*store.get(parked_ids), *sorted(tasks, key=lambda task: task.created_at)):
        if task is not None and task.limit is not None:
            limits[task.limit.key] = rules.current(task.limit)
    amounts = {key: limit._budget.amount for key, limit in limits.items() if limit and limit._budget}
    keys = nsmallest(MAX_SERIES, limits, key=lambda key: (-amounts.get(key, 0), -parked_counts.get(key, 0), key))
    infos = {info.key: info for info in store.limits(keys)} if keys else {}
    return [(infos.get(key) or LimitInfo(key=key, running=0, parked=0), amounts.get(key)) for key in keys]


def _read_customers(
    store: Store, backlogs: Backlogs, tasks: Iterable[TaskInfo]
) -> list[tuple[PartitionInfo, int | None]]:
    """Return the customers that have waited longest, and then those of these tasks."""
    waits = {
        (queue, code): since for queue, backlog in backlogs.items() for code, since in backlog.since_by_customer.items()
    }
    pairs = dict.fromkeys([*sorted(waits, key=waits.__getitem__), *((task.queue, task._customer) for task in tasks)])
    customers = [(queue, code) for queue, code in pairs if code is not None and not code.startswith("!")][:MAX_SERIES]
    codes_by_queue = defaultdict[str, list[str]](list)
    for queue, code in customers:
        codes_by_queue[queue].append(code)
    infos = {
        (queue, info.code): info
        for queue, codes in codes_by_queue.items()
        for info in store.partitions(queue, codes, limit=MAX_SERIES)
    }
    return [(infos.get(pair) or partition_without_state(*pair), waits.get(pair)) for pair in customers]
