"""Count the tasks of each partition of a SQL store again, and compare them with the counters in its row."""

from typing import Any

from taskmq._stores.sql.constants import DUE, PARKED, RUNNING
from taskmq._stores.sql.store import SqlStore

_TASKS = "SELECT count(*) FROM taskmq_tasks t WHERE t.queue_id=f.queue_id"
_IS_LENT = f"t.code=f.code AND t.customer IS NOT NULL AND t.lane<>f.flow_id AND t.state<>{DUE}"
_COUNTS = f"""
SELECT f.code,
  f.n_run, ({_TASKS} AND ((t.lane=f.flow_id AND t.state={RUNNING}) OR ({_IS_LENT}))),
  f.n_wait, ({_TASKS} AND t.lane=f.flow_id AND t.state IN ({DUE}, {PARKED}))
FROM taskmq_flows f
"""
"""An order also counts the task that it has lent to its customer as running."""


def find_miscounts(store: Any) -> list[str]:
    """Describe each counter of a partition that differs from its tasks. Other stores than SQL ones have none."""
    if not isinstance(store, SqlStore):
        return []
    return [
        f"partition {code!r} has {counter}={stored}, but {counted} such tasks"
        for code, *counts in store._engine.read(lambda queries: queries.query(_COUNTS))
        for counter, stored, counted in (("running_count", *counts[:2]), ("retrying_or_parked", *counts[2:]))
        if stored != counted
    ]
