"""Shrink the package's batches, pages and pieces, so that a small workload crosses their boundaries."""

import importlib
import sys

SIZES = {
    "_jobs.endings.reactions": ["ENDINGS_PER_BATCH"],
    "_operate.actions.limit_definitions": ["_PAGE_SIZE"],
    "_jobs.endings.purges": ["BATCH_SIZE"],
    "_jobs.schedules.scheduler": ["BATCH"],
    "_jobs.workflows.blockers": ["FIRST_PAGE_SIZE", "PAGE_SIZE"],
    "_jobs.workflows.runtime": ["PAGE"],
    "_stores.base": ["ENQUEUE_BATCH"],
    "_stores.redis.listing": ["FIRST_CHUNK", "MAX_CHUNK"],
    "_stores.redis.purge": ["BATCH"],
    "_stores.redis.scan": ["PARTITIONS_PER_BATCH"],
    "_stores.redis.store": ["BATCH", "QUEUES_PER_BATCH"],
    "_stores.redis.workflows": ["UNBLOCK_BATCH"],
    "_stores.sql.constants": ["BATCH", "SHARED_BATCH"],
    "_stores.sql.operations.checkpoints": ["SCAN_PAGE"],
    "_stores.sql.operations.predecessors": ["TASKS_PER_PAGE", "ORDERS_PER_QUERY"],
    "_stores.sql.operations.purge": ["MAX_TASKS"],
    "_stores.sql.operations.workflows": ["MAX_OPENED_STEPS"],
    "_stores.sql.statements.listing": ["FIRST_CHUNK", "MAX_CHUNK"],
    "_worker.services.aborted": ["BATCH_SIZE"],
    "_worker.services.ending_hooks": ["BATCH_SIZE"],
}


def shrink_sizes(size: int) -> None:
    """Set the constants in this process, also in the modules that have imported them. Unloaded stores are left out."""
    for path, names in SIZES.items():
        if path.startswith("_stores.") and f"taskmq.{path}" not in sys.modules:
            continue
        owner = importlib.import_module(f"taskmq.{path}")
        modules = [module for name, module in sys.modules.items() if name.startswith("taskmq.")]
        for name in names:
            original_size = getattr(owner, name)
            for module in modules:
                if vars(module).get(name) is original_size:
                    setattr(module, name, size)
    for name, module in list(sys.modules.items()):
        for member in vars(module).values() if name.startswith("taskmq._stores.sql.") else ():
            if isinstance(member, type) and isinstance(vars(member).get("batch"), int):  # engines and sessions
                member.batch = size
