"""What a database server is asked for a shortlist of very many queues (networked/shortlist.py).

The indexes over all queues must not tempt a planner when one queue is meant, in statements of earlier versions either.
So PostgreSQL's have conditions that no other statement implies, and MySQL's begin with a column of few values that no
other statement asks for.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from taskmq.transport.sql.constants import READY
from taskmq.transport.sql.statements.dialect import Dialect
from taskmq.transport.sql.statements.fragments import exists
from taskmq.transport.sql.statements.queue_ranking import NEWEST, PAGE, SURE

STRANGER, AWAY, IN_BAND = "012"
"""``:marks`` has one of these for each number from the first queue of a subscription to its last."""
DUE_AT_ONCE = 1000
"""While so many things are due in the whole database, no shortlist is made."""

BETWEEN = "queue_id>:queue_id_above AND queue_id<=:queue_id_last"
QUEUE = f"served/weight, name, queue_id, {SURE}"


Having = Callable[[str, str, str], str]
"""``having(given, table, condition)`` asks for the given numbers ``n`` that have such a row."""


class Statements:
    """An engine's questions, made of its words for what is ``due``, and for tasks ``in_line`` and their ``order``.

    ``indexed``   how many of the indexes it has
    ``news``      queues in which something is due, and how much; whether ``urgent`` has anything; the newest handler
    ``urgent``    a page of the tasks whose sort keys begin with one of ``:heads``, counted by that and by queue
    ``arrivals``  which ``:lanes``, and partitions of which ``:queues``, have such a ``:head``; ``any_arrivals``: any
    """

    def __init__(self, *, indexed: str, due: Sequence[str], in_line: str, order: str, having: Having) -> None:
        each = " UNION ALL ".join(f"(SELECT queue_id FROM {rows} LIMIT {DUE_AT_ONCE})" for rows in due)
        urgent = f"""FROM taskmq_tasks ALONG ix_taskmq_tasks_urgent
  WHERE {in_line} AND s1 IN #heads AND {BETWEEN} ORDER BY {order}"""
        self.indexed = indexed
        self.news = f"""SELECT 'due', queue_id, count(*), NULL FROM ({each}) d GROUP BY queue_id
UNION ALL (SELECT 'urgent', queue_id, 1, NULL {urgent} LIMIT 1) UNION ALL {NEWEST}"""
        self.urgent = f"SELECT s1, queue_id, count(*) FROM (SELECT s1, queue_id {urgent} LIMIT {PAGE}) t GROUP BY 1, 2"
        self.arrivals = _arrivals(having, " AND s1=:head", " AND h1=:head")
        self.any_arrivals = _arrivals(having, "", "")


def count_unsure(dialect: Dialect) -> str:
    """How many of ``:queues`` have a limit or a rate."""
    queues = f"{dialect.given('queues')} CROSS JOIN taskmq_queues q LOOKUP q.queue_id=n"
    return f"SELECT count(*) FROM {queues} WHERE NOT ({SURE})"


def _arrivals(having: Having, line: str, turn: str) -> str:
    flows = "taskmq_flows ALONG ix_taskmq_flows_turn"
    return f"""{having("lanes", "taskmq_tasks ALONG ix_taskmq_tasks_line", f"lane=n AND state={READY}{line}")}
UNION ALL {having("queues", flows, f"queue_id=n AND elig=1{turn}")} AND {exists(f"{flows} WHERE {BETWEEN}")}"""
