"""A list has the same entries when it is read through its bookmarks, for any writer and any late commit."""

from collections.abc import Iterator
from contextlib import ExitStack, closing
from random import Random

import psycopg
import pytest

from taskmq import App, QueueConfig
from taskmq._stores.base import Claim, Enqueue, Extend, Renewal, Settle, Settlement
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import READY
from taskmq._stores.sql.postgresql import old_snapshots, statements
from taskmq._stores.sql.postgresql.bookmarks import list_reads
from taskmq._stores.sql.postgresql.deleted_partitions import DELETE_PARTITIONS
from taskmq._stores.sql.postgresql.variants import Mode, by_mode, text_in
from taskmq.outcome import Ack, Retry, Yield
from taskmq.testing.clock import FakeClock
from tests.stores.sql.bookmark_kit import use_mode
from tests.support.sql_servers import postgres_server

QUEUES = ["plain", "plain", "partitioned", "aging"]
CODES = [f"{prefix}{number}" for prefix in ("", "!") for number in range(12)]
TIMERS = by_mode(
    lambda mode: f"SELECT {', '.join(list_reads(mode).first_timers)} FROM taskmq_queues q ORDER BY queue_id"
)
COUNTS = """SELECT (SELECT coalesce(sum(n), 0) FROM (SELECT kind, n FROM taskmq_counts
  UNION ALL SELECT kind, n FROM taskmq_count_deltas) counts WHERE kind<5), count(*) FROM taskmq_tasks"""
PLANNER = "-cjit=off -cenable_seqscan=off -cenable_bitmapscan=off -cplan_cache_mode=force_generic_plan"

FAULTS = {
    "transactions that commit late are forgotten": ("running || since", "ARRAY[since]"),
    "stragglers are forgotten": ("seq = ANY(stragglers)", "false"),
    "rows written after the bookmark are forgotten": ("THEN last_writer ELSE", "THEN since-1 ELSE"),
    "partitions that return are forgotten": ("CASE WHEN writer<since", "CASE WHEN since IS NOT NULL"),
    "the deletion of another partition counts": ("AND code=wanted.code ORDER BY since", "ORDER BY since"),
}
"""Replacements in the text of the variants."""


class Workload:
    """Random calls of a current process, a process of 1.1 that sets no ``tx``, open transactions and an operator."""

    def __init__(self, stack: ExitStack, location: str, seed: int) -> None:
        server, self.random, self.clock = postgres_server(), Random(seed), FakeClock()
        schema = server.place(location)

        def connect(options: str = "", **arguments):
            options = f"-csearch_path={schema} {options}"
            return stack.enter_context(closing(psycopg.connect(server.dsn(), options=options, **arguments)))

        self.stores = [
            use_mode(stack.enter_context(closing(open_store(server.url(schema), clock=self.clock))), mode)
            for mode in (Mode.VARIANTS, Mode.VARIANTS, Mode.UNSTAMPED)
        ]
        self.stores[0].configure_queues({"aging": QueueConfig(order="aging")})
        self.open_transactions = [connect() for _ in range(3)]
        self.operator = connect(PLANNER, autocommit=True, prepare_threshold=0)
        self.deliveries = []
        self._app = stack.enter_context(closing(App("memory://")))

    def _message(self):
        random = self.random
        options = {"queue": random.choice(QUEUES), "priority": random.choice([0, 0, 4, 9])}
        if random.random() < 0.15:
            options["run_after"] = random.uniform(0, 3)
        if options["queue"] != "plain" and random.random() < 0.6:
            options[random.choice(["partition", "ordered_by"])] = random.randrange(12)
        return self._app.ref(random.choice("ab"), **options).message()

    def step(self) -> None:
        random, store = self.random, self.random.choice(self.stores)
        self.clock.advance(random.random() / 10)
        (kind,) = random.choices(["enqueue", "join", "end", "renew", "edit", "claim"], [15, 15, 8, 4, 3, 55])
        if kind == "enqueue":
            store.enqueue(Enqueue(messages=[self._message() for _ in range(random.choice([1, 1, 3, 10, 60]))]))
        elif kind == "join":
            store.enqueue_within(Enqueue(messages=[self._message()]), random.choice(self.open_transactions))
        elif kind == "end":
            connection = random.choice(self.open_transactions)
            (connection.commit if random.random() < 0.85 else connection.rollback)()
        elif kind == "renew":
            store.extend(Extend(items=[Renewal(delivery, started=True) for delivery in self.deliveries]))
        elif kind == "edit":
            last_task = f"SELECT max(seq) FROM taskmq_tasks WHERE state={READY} AND lane<0"
            self.operator.execute(f"UPDATE taskmq_tasks SET priority=9 WHERE seq=({last_task})")
        else:
            outcomes = [*[Ack()] * 6, Yield(), Retry(random.randrange(3_000_000), "error")]
            items = [Settlement(item, random.choice(outcomes)) for item in self.deliveries if random.random() < 0.95]
            claim = Claim(
                queues=[random.choice(QUEUES)],
                limit=random.choice([1, 4, 20]),
                worker="w",
                runs=False,
                lease=random.choice([10**6, 10**7]),
            )
            self.deliveries = store.settle_and_claim(Settle(items=items), claim)[1].deliveries

    def list_reads(self) -> Iterator[tuple[str, tuple]]:
        """Yield a statement and its parameters for the start of each list, and for the partitions of each queue."""
        random = self.random
        yield TIMERS, ()
        for (handler_id,) in self.operator.execute("SELECT handler_id FROM taskmq_handlers ORDER BY 1").fetchall():
            yield statements.LINE, (-handler_id, random.choice([1, 8, 500]), random.choice([0, 0, 3]))
        for (queue_id,) in self.operator.execute("SELECT queue_id FROM taskmq_queues ORDER BY 1").fetchall():
            yield statements.PARTITIONS_IN_TURN, (queue_id, random.choice([1, 30]), 0)
            yield statements.DUE_TASKS, (queue_id, 2**62, random.choice([1, 500]))
            yield statements.PARTITIONS_BY_CODE, (CODES, queue_id)

    def first_difference(self, step_count: int, fault: tuple[str, str] = ("", "")) -> str | None:
        """Read all lists in both ways after each step, and describe the first difference."""
        for number in range(step_count):
            self.step()
            for statement, parameters in self.list_reads():
                variant = text_in(Mode.VARIANTS, statement)
                assert "taskmq_bookmarks" in variant or "taskmq_deleted_flows" in variant
                rows, variant_rows = (
                    self.operator.execute(text, parameters).fetchall() for text in (statement, variant.replace(*fault))
                )
                if rows != variant_rows:
                    return f"after step {number}, {statement} with {parameters}: {variant_rows} instead of {rows}"
            counted_tasks, stored_tasks = self.operator.execute(COUNTS).fetchone()
            if counted_tasks != stored_tasks:
                return f"after step {number}, the counts show {counted_tasks} of {stored_tasks} tasks"
        return None


@pytest.fixture
def new_workload(tmp_path, monkeypatch):
    monkeypatch.setattr(old_snapshots, "TRANSACTIONS_PER_BOOKMARK", 3)
    with ExitStack() as stack:
        yield lambda seed: Workload(stack, str(tmp_path), seed)


@pytest.mark.parametrize("seed", range(1))
def test_no_task_is_skipped(new_workload, seed):
    workload = new_workload(seed)
    assert workload.first_difference(300) is None
    kinds = "count(*) FILTER (WHERE running<>'{}'), count(*) FILTER (WHERE stragglers<>'{}')"
    assert all(workload.operator.execute(f"SELECT {kinds} FROM taskmq_bookmarks").fetchone())
    assert workload.operator.execute("SELECT 1 FROM taskmq_deleted_flows").fetchone()


@pytest.mark.parametrize("writer", ["deleting transaction", "older transaction", "operator"])
def test_partition_is_found_after_a_deletion_of_its_code(new_workload, writer):
    workload = new_workload(0)
    deleting, older, _ = workload.open_transactions
    insert = "INSERT INTO taskmq_flows(flow_id, queue_id, code) VALUES (%s, 1, %s)"
    workload.operator.execute(insert, (1, "shop"))
    workload.operator.execute(insert, (2, "other shop"))
    for connection in (older, deleting, workload.operator):
        connection.execute("SELECT txid_current()")
    deleting.execute(text_in(Mode.VARIANTS, DELETE_PARTITIONS), ("{1}",))
    if writer == "deleting transaction":
        deleting.execute(insert, (3, "shop"))
    deleting.commit()
    if writer == "older transaction":
        older.execute(insert, (3, "shop"))
    older.commit()
    if writer == "operator":
        workload.operator.execute("UPDATE taskmq_flows SET flow_id=3, code='shop' WHERE flow_id=2")
    lookup = text_in(Mode.VARIANTS, statements.PARTITIONS_BY_CODE)
    assert [row[:2] for row in workload.operator.execute(lookup, (["shop"], 1))] == [(3, "shop")]


@pytest.mark.parametrize("fault", FAULTS)
def test_comparison_finds_a_fault_of_the_reader(new_workload, fault):
    assert FAULTS[fault][0] in "".join(
        text_in(Mode.VARIANTS, text) for text in (statements.LINE, statements.PARTITIONS_BY_CODE)
    )
    assert new_workload(0).first_difference(1000, FAULTS[fault]) is not None


def test_comparison_finds_a_write_that_sets_no_transaction_id(new_workload):
    workload = new_workload(0)
    workload.operator.execute("ALTER TABLE taskmq_tasks DISABLE TRIGGER taskmq_stamp_update")
    try:
        assert workload.first_difference(1000) is not None
    finally:
        for connection in workload.open_transactions:
            connection.rollback()
        workload.operator.execute("ALTER TABLE taskmq_tasks ENABLE ALWAYS TRIGGER taskmq_stamp_update")
