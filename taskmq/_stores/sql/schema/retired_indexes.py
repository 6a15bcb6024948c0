"""Replace three indexes that no statement reads, but without whose names a process of 3.0 does not start.

In a database of 3.0, they slow down the writes of every task. On PostgreSQL, ``schema.sql`` therefore gives the names
to indexes of the one-row table ``taskmq_schema``. On MySQL, 3.0 looks for them only in the tables of tasks and of
partitions, so they belong to ``taskmq_flows``. Drop all three when processes of 3.0 can no longer run.
"""

from dataclasses import replace

from taskmq._stores.sql.schema.contents import Repair
from taskmq._stores.sql.schema.migrations import Plan

_TASK_INDEXES = ("ix_taskmq_tasks_urgent", "ix_taskmq_tasks_moment")
_RETIRED_INDEXES = (*_TASK_INDEXES, "ix_taskmq_flows_moment")


def add_to_plan(plan: Plan, engine: str) -> Plan:
    """Return a plan that also moves the names in an existing database."""
    if engine == "postgresql":
        repairs = [
            Repair(
                (f"taskmq_schema.{name}",),
                (f"DROP INDEX IF EXISTS {name}", f"CREATE INDEX {name} ON taskmq_schema (version)"),
            )
            for name in _RETIRED_INDEXES
        ]
        obsolete = {}
    elif engine == "mysql":  # the name of an index is unique only within its table
        repairs = [Repair((f"taskmq_flows.{name}",), plan.contents.indexes[name]) for name in _RETIRED_INDEXES]
        obsolete = {f"taskmq_tasks.{name}": f"DROP INDEX {name} ON taskmq_tasks" for name in _TASK_INDEXES}
    else:
        return plan
    return replace(
        plan,
        obsolete=obsolete,
        contents=replace(plan.contents, repairs=[*plan.contents.repairs, *repairs]),
    )
