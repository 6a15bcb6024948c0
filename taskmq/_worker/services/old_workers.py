"""Protect the budgets of customers while workers of version 2 share the store."""

import logging

from taskmq._operate.actions.customer_records import has_budgets
from taskmq._stores.base import Store
from taskmq._stores.common.customers import workers_ignoring_budgets
from taskmq._utils.clock import monotonic

log = logging.getLogger("taskmq.worker")

BUDGET_CHECK_INTERVAL = 60.0
MAX_SEARCH_TIME_SHARE = 0.001
"""The largest share of its time that a worker spends on searches that find no budget."""


def check_budgets(store: Store, *, is_leader: bool, search_at: float = 0.0) -> float:
    """Restore the budgets that version 2 has removed, and log an error while one of its workers ignores a budget.

    Every worker calls this, because a worker of version 2 may hold the maintenance lease. The search for a budget reads
    all customers, so it is skipped before the monotonic time ``search_at``. Return ``search_at`` for the next call.
    """
    old_workers = workers_ignoring_budgets(store.workers())
    for queue in store.restore_budgets() if is_leader or old_workers else ():
        log.error("taskmq 2 has removed the partition_budget of queue %s, which is stored again", queue)
    if old_workers and (began := monotonic()) >= search_at:
        if not has_budgets(store, store.stats()):  # none can be set while that worker is live
            return began + (monotonic() - began) / MAX_SEARCH_TIME_SHARE
        text = "worker %s on %s runs taskmq %s, which ignores the budgets of customers: stop or upgrade that worker"
        log.error(text, old_workers[0].id, old_workers[0].host, old_workers[0].version)
    return search_at
