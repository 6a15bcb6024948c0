"""The oldest release that may write to a store.

A program that begins to store a fact that older releases would damage raises this record first. An older process then
refuses to open the store, so no new fact needs a form that older releases understand. A program that uses nothing new
leaves the record alone, and can be rolled back.

A release is numbered ``100 * major + minor``. SQL stores keep the number for the whole database, as a row of
``taskmq_schema``, which 3.0 checks too. Redis keeps it for each namespace, and 3.0 ignores it there.
"""

import operator
import re
from collections.abc import Callable, Iterable
from functools import partial

from taskmq._model.queue import Budget, QueueConfig
from taskmq._stores.base import Store, WorkerInfo
from taskmq._stores.common.requirements import require_complete
from taskmq._stores.values.releases import PLANS_RELEASE, release_name
from taskmq.errors import ConfigError

AfterCommit = Callable[[Callable[[], object]], object]
"""Runs a write now, or after the commit of the caller's transaction, which may hold SQLite's only write lock."""
_VERSION = re.compile(r"(\d+)\.(\d+)")


def has_fixed_period(configs: Iterable[QueueConfig]) -> bool:
    """Return whether the ``partition_budget`` of one of these queues has a fixed period."""
    return any(isinstance(config.partition_budget, Budget) and config.partition_budget._is_fixed for config in configs)


def workers_before(release: int, workers: Iterable[WorkerInfo]) -> list[WorkerInfo]:
    """Return the workers that run an older release."""
    versions = ((worker, _VERSION.match(worker.version)) for worker in workers)
    return [worker for worker, match in versions if match and 100 * int(match[1]) + int(match[2]) < release]


def require_plans_release(store: Store, after_commit: AfterCommit = operator.call) -> None:
    """Prepare a store for fixed periods and credits. Raise ConfigError while a worker would ignore them."""
    feature = "monthly budgets, fixed periods and credits"
    if old_workers := workers_before(PLANS_RELEASE, require_complete(store, feature).workers()):
        worker = old_workers[0]
        raise ConfigError(
            f"worker {worker.id} on {worker.host} runs taskmq {worker.version}, which ignores {feature}: upgrade all "
            f"processes to {release_name(PLANS_RELEASE)} first. A killed worker stays listed until its lease expires"
        )
    if store.oldest_writer() < PLANS_RELEASE:
        after_commit(partial(store.raise_oldest_writer, PLANS_RELEASE))
