"""Shrink the package's batches, pages and pieces, so that a small workload crosses their boundaries."""

from __future__ import annotations

import importlib
import sys

SIZES = {
    "_endings.reactions": ["ENDINGS_PER_BATCH"],
    "_actions.limit_definitions": ["_PAGE_SIZE"],
    "_endings.purges": ["BATCH_SIZE"],
    "_scheduling.scheduler": ["BATCH"],
    "_workflows.blockers": ["FIRST_PAGE_SIZE", "PAGE_SIZE"],
    "_workflows.runtime": ["PAGE"],
    "transport.base": ["PUBLISH_BATCH"],
    "transport.redis.listing": ["FIRST_CHUNK", "MAX_CHUNK"],
    "transport.redis.purge": ["BATCH"],
    "transport.redis.scan": ["PARTITIONS_PER_BATCH"],
    "transport.redis.transport": ["BATCH", "QUEUES_PER_BATCH"],
    "transport.redis.workflows": ["UNBLOCK_BATCH"],
    "transport.sql.constants": ["BATCH", "SHARED_BATCH"],
    "transport.sql.operations.checkpoints": ["SCAN_PAGE"],
    "transport.sql.operations.predecessors": ["TASKS_PER_PAGE", "ORDERS_PER_QUERY"],
    "transport.sql.operations.purge": ["MAX_TASKS"],
    "transport.sql.operations.workflows": ["MAX_OPENED_STEPS"],
    "transport.sql.statements.listing": ["FIRST_CHUNK", "MAX_CHUNK"],
    "worker.services.aborted": ["BATCH_SIZE"],
    "worker.services.ending_hooks": ["BATCH_SIZE"],
}


def shrink_sizes(size: int) -> None:
    """Set the constants in this process, also in the modules that have imported them. Unloaded stores are left out."""
    for path, names in SIZES.items():
        if path.startswith("transport.") and f"taskmq.{path}" not in sys.modules:
            continue
        owner = importlib.import_module(f"taskmq.{path}")
        modules = [module for name, module in sys.modules.items() if name.startswith("taskmq.")]
        for name in names:
            original_size = getattr(owner, name)
            for module in modules:
                if vars(module).get(name) is original_size:
                    setattr(module, name, size)
    for name, module in list(sys.modules.items()):
        for member in vars(module).values() if name.startswith("taskmq.transport.sql.") else ():
            if isinstance(member, type) and isinstance(vars(member).get("batch"), int):  # engines and sessions
                member.batch = size
