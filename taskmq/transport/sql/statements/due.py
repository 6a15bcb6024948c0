"""What housekeeping would find to do. It looks each second, and mostly there is nothing.

So a look does not go through the queues: it steps through what waits for a moment – delays, leases, blocks, late
starts – from queue to queue, and a queue without any costs nothing. A namespace of few queues is asked queue by queue,
for the steps would meet those of all the others. So is MariaDB, which takes no such steps (queue_ranking.py): there
very many queues are asked in rounds. Who claims does what is due in its own queues anyway.
"""

from __future__ import annotations

from taskmq.transport.sql.statements.fragments import BLOCK, LEASE, NEVER, TASK, first, first_expiry, ours
from taskmq.transport.sql.statements.skip_scan import steps

FEW = 100
"""Queues that are rather asked one by one."""
ROUND = 1250
"""Most queues of a round: 10,000 of them have their turn before `taskmq doctor` calls it late."""
SOME_QUEUES = "SELECT queue_id FROM taskmq_queues WHERE namespace=:namespace LIMIT :few"

_WAITING = ("later", "leased", "blocked", "late")
_STEPS = f"WITH RECURSIVE {', '.join(map(steps, _WAITING))}".replace(":steps", str(NEVER))
_WAITING_QUEUES = " UNION ".join(f"SELECT x FROM {name}" for name in _WAITING)
_FOUND = f"({_WAITING_QUEUES}) s CROSS JOIN taskmq_queues q LOOKUP q.queue_id=s.x"
# Not EXISTS: PostgreSQL might prefer to read all that is due anywhere, once.
_HAS_ENDED = " OR ".join(f"{first(kind)}<=:now" for kind in (TASK, LEASE, BLOCK))
_IS_DUE = f"({_HAS_ENDED} OR {first_expiry(partial=True)}<=:now)"
_IS_DUE_WITHOUT_STEPS = f"({_HAS_ENDED} OR {first_expiry(partial=False)}<=:now)"
_NEXT = "FROM taskmq_queues ALONG uq_taskmq_queues_name WHERE namespace=:namespace AND name>:after ORDER BY name"

QUEUES = f"SELECT queue_id, name FROM taskmq_queues q WHERE namespace=:namespace AND {_IS_DUE}"
QUEUES_OF_ROUND = f"SELECT * FROM (SELECT queue_id, name {_NEXT} LIMIT :round) q WHERE {_IS_DUE_WITHOUT_STEPS}"
QUEUES_BY_STEPS = f"""
{_STEPS} SELECT q.queue_id, name FROM {_FOUND} WHERE {ours("q")} AND {_IS_DUE}
"""
"""Queues in which leases, delays or blocks have ended, or a task was not started in time."""
END_OF_ROUND = f"SELECT name {_NEXT} LIMIT 1 OFFSET :others"

PLACES = (
    f"SELECT DISTINCT namespace FROM taskmq_queues q WHERE {_IS_DUE_WITHOUT_STEPS}",
    "SELECT DISTINCT namespace FROM taskmq_schedules WHERE due_at IS NOT NULL",
    "SELECT DISTINCT namespace FROM taskmq_stages WHERE look_at IS NOT NULL",
)
"""Namespaces with such queues; with schedules; with workflows."""
BY_STEPS = {PLACES[0]: f"{_STEPS} SELECT DISTINCT namespace FROM {_FOUND} WHERE {_IS_DUE}"}
"""The same where the engine takes steps."""

RECORDS = """
SELECT EXISTS (SELECT 1 FROM taskmq_history WHERE delete_at<=:now)
  OR EXISTS (SELECT 1 FROM taskmq_keys WHERE expires_at IS NOT NULL AND expires_at<=:now)
  OR EXISTS (SELECT 1 FROM taskmq_workers WHERE expires_at<=:now)
"""
DELTAS = "  OR EXISTS (SELECT 1 FROM taskmq_count_deltas WHERE slot>=16)"
