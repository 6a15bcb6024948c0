"""Protect the budgets of customers while workers of version 2 share the store."""

import logging

from taskmq._operate.actions.customer_records import has_budgets
from taskmq._stores.base import Store
from taskmq._stores.common.customers import workers_ignoring_budgets

log = logging.getLogger("taskmq.worker")

BUDGET_CHECK_INTERVAL = 60.0


def check_budgets(store: Store, *, is_leader: bool) -> None:
    """Restore the budgets that version 2 has removed, and log an error while one of its workers ignores a budget.

    Every worker calls this, because a worker of version 2 may hold the maintenance lease.
    """
    old_workers = workers_ignoring_budgets(store.workers())
    for queue in store.restore_budgets() if is_leader or old_workers else ():
        log.error("taskmq 2 has removed the partition_budget of queue %s, which is stored again", queue)
    if old_workers and has_budgets(store, store.stats()):
        text = "worker %s on %s runs taskmq %s, which ignores the budgets of customers: stop or upgrade that worker"
        log.error(text, old_workers[0].id, old_workers[0].host, old_workers[0].version)
