"""What MariaDB does for a claim, a settlement and an enqueue when there are hundreds of thousands of tasks.

The server plans each statement again, from statistics that may be of an empty table. The bad forms that were measured,
and why they are not in the code:

* ``UPDATE … ORDER BY … LIMIT``: it changes a column of its own index, so it sorts first, 93 ms at 100,000 tasks
* ``EXISTS`` when polling for work, without the switches of connection.py: a temporary table of all that is ready, 92 ms
* ``min(s1)`` instead of ``ORDER BY … LIMIT 1``: 61 ms
* ``IN`` with the numbers of tasks in what writes: a small table is scanned, and a scan waits for others' rows
"""

import re
from collections.abc import Iterator
from contextlib import closing
from typing import Any

import pytest

from taskmq._model.queue import QueueConfig
from taskmq._stores.base import Store
from taskmq._stores.registry import open_store
from taskmq._stores.sql.mysql import statements
from taskmq._stores.sql.mysql.connection import connect
from taskmq._stores.sql.mysql.dialect import DIALECT, NEXT_DUE, records, seq_table
from taskmq._stores.sql.mysql.drivers import MysqlCursor
from taskmq._stores.sql.mysql.settings import Settings
from taskmq._stores.sql.mysql.timers import READS
from taskmq._stores.sql.operations.due import RECORDS
from taskmq._stores.sql.operations.retention import OLD_RECORDS
from taskmq._stores.sql.statements.fragments import claimable
from tests.stores.sql.helpers import churn, claim, enqueue_all, message
from tests.stores.sql.reads import new_place, rows_read
from tests.support.mariadb_server import MariadbServer, mariadb_server

READY, LATER, PARTITIONS = 30_000, 20_000, 10_000
FAR = 1 << 60

FILL = (
    f"""INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, aging_us, available_at, due_at, max_attempts,
      created_at, handler, handler_id, body)
    SELECT 1000+s.seq, md5(concat(q.name, s.seq)), q.queue_id, IF(s.seq>{READY}, 0, 1),
      IF(s.seq>{READY}, NULL, -h.handler_id), s.seq%10, q.aging_us, s.seq, IF(s.seq>{READY}, {FAR}+s.seq, NULL), 3,
      s.seq, 'h', h.handler_id, '{{}}'
    FROM seq_1_to_{READY + LATER} s JOIN taskmq_queues q ON q.name=IF(s.seq%2, 'plain', 'aging')
      JOIN taskmq_handlers h USING (queue_id)""",
    f"""INSERT INTO taskmq_tasks(seq, id, queue_id, state, lane, priority, available_at, max_attempts, created_at,
      handler, handler_id, body, code)
    SELECT 1000000+s.seq, md5(concat('p', s.seq)), q.queue_id, 1, 1000000+s.seq, 0, s.seq, 3, s.seq, 'h', h.handler_id,
      '{{}}', concat('!', s.seq)
    FROM seq_1_to_{PARTITIONS} s JOIN taskmq_queues q ON q.name='parts' JOIN taskmq_handlers h USING (queue_id)""",
    """INSERT INTO taskmq_flows(flow_id, queue_id, code, h1, h2, hseq, hhandler, k2, k3, tag, elig)
    SELECT seq, queue_id, code, s1, s2, seq, handler_id, seq, 0, seq, 1 FROM taskmq_tasks WHERE seq>1000000""",
    f"UPDATE taskmq_queues SET flows={PARTITIONS}, j=2000000 WHERE name='parts'",
    "ALTER TABLE taskmq_seqs AUTO_INCREMENT=3000000",
)
QUEUES = ("plain", "aging", "parts")


@pytest.fixture(scope="module")
def filled() -> Iterator[tuple[MariadbServer, str, Store]]:
    """300,000 tasks, and statistics of when there were none."""
    server = mariadb_server()
    database = new_place(server)
    store = open_store(server.url(database, pool="1"))
    store.configure_queues({"aging": QueueConfig(order="aging")})
    enqueue_all(store, *(message(queue, "!p" if queue == "parts" else None) for queue in QUEUES))
    for queue in QUEUES:
        churn(store, 1, queue)
        while deliveries := claim(store, 50, queue):
            churn(store, 0, queue, deliveries)
    with closing(connect(Settings(server.url(database)))) as connection, connection.cursor() as cursor:
        for table in ("tasks", "flows", "history"):
            cursor.execute(f"ANALYZE TABLE taskmq_{table}")
            cursor.fetchall()
        cursor.execute("SET unique_checks=0")
        for statement in FILL:
            cursor.execute(statement)
    yield server, database, store
    store.close()


def test_operations_read_bounded_rows_in_large_table(filled: tuple[MariadbServer, str, Store]) -> None:
    """Claims, settlements and enqueues read a few times as many rows as they move, however many there are."""
    server, database, _ = filled
    rounds, batch = 10, 10
    for queue in QUEUES:
        partition = "!new" if queue == "parts" else None
        read = rows_read(server, database, lambda store, q=queue, p=partition: churn(store, rounds, q, partition=p))
        assert {name: rows for name, rows in read.items() if rows > 25 * rounds * batch} == {}
        assert sum(read.values()) > rounds * batch, "nothing was counted"


def test_heads_of_many_lists_read_only_their_first_rows(filled: tuple[MariadbServer, str, Store]) -> None:
    server, database, _ = filled
    long_lanes = [-handler_id for (handler_id,) in server.execute("SELECT handler_id FROM taskmq_handlers", database)]
    depths = dict.fromkeys(long_lanes, 3) | dict.fromkeys(range(1_005_000, 1_005_010), 2)
    separate_rows = [row for lane in depths for row in server.execute(statements.heads({lane: depths[lane]}), database)]
    rows: list[Any] = []

    def read_heads(store: Any) -> None:
        rows.extend(store._engine.read(lambda queries: queries.query(statements.heads(depths))))

    assert sum(rows_read(server, database, read_heads).values()) < 200
    assert sorted(rows) == sorted(separate_rows) != []


SEQS, KEYS = seq_table((1001, 1002)), records(("seq", "position", "run"), [(1001, 0, 0), (1002, 1, 0)])
NAMES = {"namespace": "default", "names": ["plain"], "now": 0}
ONE_HEAD = statements.heads({77: 10}).replace("77", "%s")

LINE = "ix_taskmq_tasks_(line|parked_first|parked_last)"
"""Each of them begins with lane and state, which is all that a poll needs."""

# "plain" stands for the number of that queue, "of plain" for that of its handler, "-plain" for its line.
STATEMENTS: dict[str, tuple[str, Any, str]] = {
    "the line of a handler": (statements.LINE, ("-plain", 10, 0), "ix_taskmq_tasks_line"),
    "the line of an aging queue": (statements.LINE, ("-aging", 10, 0), "ix_taskmq_tasks_line"),
    "the first of several lines": (
        f"{ONE_HEAD} UNION ALL {ONE_HEAD}",
        ("-plain", "-aging"),
        "ix_taskmq_tasks_line",
    ),
    "flows in turn": (statements.PARTITIONS_IN_TURN, ("parts", 10, 0), "ix_taskmq_flows_turn"),
    "flows of a handler": (statements.PARTITIONS_OF_HANDLER, ("of parts", 10, 0), "ix_taskmq_flows_of_handler"),
    "flows by their codes": (statements.PARTITIONS_BY_CODE, ("parts", ["!1", "!2"]), "uq_taskmq_flows_code"),
    "blocked flows that are due": (statements.PARTITIONS_DUE, ("parts", 5, 10), "ix_taskmq_flows_due"),
    "the claim": (statements.CLAIM.format(KEYS[0]), (*KEYS[1], 1, "w", 2), "PRIMARY"),
    "what was claimed": (statements.CLAIMED.format(2, "(1001, 1002)"), (), "PRIMARY"),
    "what is due": (statements.DUE_TASKS, ("plain", FAR + READY + 5000, 10), "ix_taskmq_tasks_due"),
    "promotion": (
        statements.MAKE_READY.format(records(("seq", "lane", "state"), [(1001, -1, 1)])[0]),
        (1001, -1, 1),
        "PRIMARY",
    ),
    "leases that have ended": (statements.LAST_END, ("plain", 5, 9), "ix_taskmq_tasks_due"),
    "what has expired": (statements.EXPIRED, ("plain", 5, 10), "ix_taskmq_tasks_expiry"),
    "tasks that a settlement holds": (statements.BY_SEQ.format("(1001, 1002)"), ("default",), "PRIMARY"),
    "tasks that end": (statements.DELETE_TASKS.format(SEQS), (), "PRIMARY"),
    "records to be deleted": (
        DIALECT.text(OLD_RECORDS + DIALECT.skip),
        {"now": 5, "limit": 10, "has_mark": "%mark%"},
        "ix_taskmq_history_delete",
    ),
    "a poll for records to be deleted": (DIALECT.text(RECORDS), {"now": 5}, "ix_taskmq_history_delete"),
    "a poll for work": (DIALECT.text(claimable(DIALECT.counts, READS)), NAMES, LINE),
    "the next due time": (NEXT_DUE, NAMES, "ix_taskmq_tasks_due"),
}
OURS = ("taskmq_tasks", "taskmq_flows", "taskmq_history", "t", "f", "d", "h")


@pytest.mark.parametrize("analyzed", [False, True], ids=["old statistics", "new statistics"])
def test_statements_walk_their_indexes_in_order(filled: tuple[MariadbServer, str, Store], analyzed: bool) -> None:
    """Index ranges in the order of the claim: no sort, no temporary table, no table or index read as a whole."""
    server, database, _ = filled
    with closing(connect(Settings(server.url(database)))) as connection, connection.cursor() as cursor:
        if analyzed:
            cursor.execute("ANALYZE TABLE taskmq_tasks, taskmq_flows, taskmq_history, taskmq_queues, taskmq_handlers")
            cursor.fetchall()
        cursor.execute("SELECT q.name, queue_id, handler_id FROM taskmq_queues q JOIN taskmq_handlers USING (queue_id)")
        numbers: dict[Any, int] = {}
        for name, queue, handler in cursor.fetchall():
            numbers.update({name: queue, f"of {name}": handler, f"-{name}": -handler})
        plans = {
            description: _explain(cursor, text, values, numbers)
            for description, (text, values, _) in STATEMENTS.items()
        }
    wrong = {
        description: plan for description, plan in plans.items() if not _is_a_walk(plan, STATEMENTS[description][2])
    }
    assert wrong == {}


def _explain(cursor: MysqlCursor, text: str, parameters: Any, numbers: dict[Any, int]) -> list[dict[str, Any]]:
    if isinstance(parameters, tuple):
        parameters = [numbers.get(value, value) if isinstance(value, str) else value for value in parameters]
    cursor.execute("EXPLAIN " + (cursor.mogrify(text, parameters) if parameters else text))
    names = [column[0] for column in cursor.description]
    return [dict(zip(names, row, strict=True)) for row in cursor.fetchall()]


def _is_a_walk(plan: list[dict[str, Any]], index: str) -> bool:
    """Whether it uses the index, reads none of our large tables as a whole, and sorts nothing of them."""
    ours = [row for row in plan if row["table"] in OURS]
    scans_table = any(
        row["type"] in ("ALL", "index") or re.search("filesort|temporary", row["Extra"] or "") for row in ours
    )
    return not scans_table and any(re.fullmatch(index, row["key"] or "") for row in plan)
