"""Listings of many tasks use index ranges. The tests count rows instead of measuring time."""

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import NamedTuple

import pytest
from msgspec.structs import replace

from taskmq._stores.base import MAX_COUNTED, MAX_SCANNED, Find, Line, Store, Wait
from taskmq._stores.registry import open_store
from taskmq._stores.sql.constants import DUE, FAILED, READY, SUCCEEDED
from taskmq.state import TaskState
from tests.stores.sql.helpers import enqueue_all, message
from tests.stores.sql.reads import new_place, rows_read
from tests.stores.sql.server_faults import shared_server
from tests.support.sql_fill import Server, SqliteFile

MANY, PARTITIONS = 20_000, 5_000
LINES, LATER, OTHERS = 1_000_000, 2_000_000, 3_000_000
"""Where the numbers of what stands in line, of what is due and of what has a partition begin."""
LOOK = 2 * MAX_SCANNED
"""The maximum number of rows that a scan of 5,000 records reads, because it reads in chunks."""
FAR = 7_000_000_000_000_000

_TASK = "seq, id, queue_id, state, lane, priority, available_at, max_attempts, created_at, handler, handler_id, body"
_WHERE = "FROM {numbers} JOIN taskmq_queues q ON q.name='q' JOIN taskmq_handlers h ON h.queue_id=q.queue_id"
FILL = (
    f"""INSERT INTO taskmq_tasks({_TASK}) SELECT {LINES}+n, md5(concat('ready', n)), q.queue_id, {READY}, -h.handler_id,
    n%10, n, 3, 1, h.name, h.handler_id, '{{{{}}}}' {_WHERE} AND h.name='h'""",
    f"""INSERT INTO taskmq_tasks({_TASK}, due_at) SELECT {LATER}+n, md5(concat('due', n)), q.queue_id, {DUE}, NULL,
    n%10, n, 3, 1, h.name, h.handler_id, '{{{{}}}}', n {_WHERE} AND h.name='h'""",
    f"""INSERT INTO taskmq_tasks({_TASK}, code) SELECT {OTHERS}+n, md5(concat('part', n)), q.queue_id, {READY},
    {OTHERS}+n, 0, n, 3, 1, h.name, h.handler_id, '{{{{}}}}', concat('!', n)
    {_WHERE} AND h.name='h' AND n<={PARTITIONS}""",
    f"""INSERT INTO taskmq_flows(flow_id, queue_id, code, h1, h2, hseq, hhandler, k2, k3, tag, elig)
    SELECT seq, queue_id, code, s1, s2, seq, handler_id, seq, 0, seq, 1 FROM taskmq_tasks WHERE seq>{OTHERS}""",
    f"UPDATE taskmq_flows SET paused=1, elig=0 WHERE flow_id>{OTHERS + PARTITIONS - 60}",
    f"UPDATE taskmq_tasks SET retry_at={FAR}, due_at={FAR} WHERE seq>{LATER + MANY - 60} AND seq<{OTHERS}",
    f"UPDATE taskmq_queues SET flows={PARTITIONS}",
    f"""INSERT INTO taskmq_history(id, queue_id, state, seq, priority, aging_us, available_at, epoch, attempts,
    max_attempts, replays, created_at, finished_at, delete_at, handler, handler_id, body)
    SELECT md5(concat('ended', n)), q.queue_id, CASE WHEN n%2=0 THEN {SUCCEEDED} ELSE {FAILED} END, n, 0, 0, 1, 1, 1,
    3, 0, 1, n%1000, 9000000000000000, h.name, h.handler_id, '{{{{}}}}' {_WHERE} AND h.name='h'""",
)
TABLES = ("taskmq_tasks", "taskmq_flows", "taskmq_history")
STATISTICS = {
    "none": FILL,
    "small": ("ANALYZE taskmq_tasks", *FILL),
    "drained": (*FILL, "ANALYZE taskmq_tasks", "UPDATE pg_class SET reltuples=0 WHERE oid='taskmq_tasks'::regclass"),
    "fresh": (*FILL, f"ANALYZE {', '.join(TABLES)}"),
}
"""The states of PostgreSQL's statistics. A table that was analyzed after it drained has many pages and no rows."""
MARIADB_STATISTICS = {"none": FILL, "fresh": (*FILL, f"ANALYZE TABLE {', '.join(TABLES)}")}


class FilledStore(NamedTuple):
    """A full store, and how much is read while it does something: rows, on SQLite steps of its machine."""

    work: Callable[[Callable[[Store], object]], int]
    each: int
    """What a row costs at most in these units."""


def _sqlite(folder: Path) -> Iterator[FilledStore]:
    file = SqliteFile(str(folder / "q.db"))
    with closing(open_store(file.url(synchronous="off"))) as store:
        _begin(store)
        for statement in FILL:
            file.execute(statement.format(numbers=file.numbers(MANY)))
        steps = count()
        with store._engine.reader() as reader:  # type: ignore[attr-defined]
            reader.set_progress_handler(lambda: next(steps) and 0, 100)

        def work(ask: Callable[[Store], object]) -> int:
            before = next(steps)
            ask(store)
            return 100 * (next(steps) - before)

        yield FilledStore(work, 60)


def _server(kind: str, statistics: str) -> Iterator[FilledStore]:
    server: Server = shared_server(kind).server
    location = new_place(server)
    with closing(open_store(server.url(location))) as store:
        _begin(store)
    for statement in (MARIADB_STATISTICS if kind == "mariadb" else STATISTICS)[statistics]:
        server.execute(statement.format(numbers=server.numbers(MANY)), location)
    yield FilledStore(lambda ask: sum(rows_read(server, location, ask).values()), 1)


def _begin(store: Store) -> None:
    """Create the queue and its handlers, and an empty queue. The rare handler has the last task."""
    for handler in ("h", "rare"):
        enqueue_all(store, replace(message(), handler=handler))
    enqueue_all(store, idle := replace(message(), queue="idle"))
    store.cancel([idle.id])


@pytest.fixture(
    scope="module",
    params=[
        "sqlite",
        *(f"postgresql-{name}" for name in STATISTICS),
        *(f"mariadb-{name}" for name in MARIADB_STATISTICS),
    ],
)
def side(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[FilledStore]:
    """A queue with 20,000 tasks in line, as many overdue, as many ended, half of them dead, and 5,000 partitions."""
    if request.param == "sqlite":
        yield from _sqlite(tmp_path_factory.mktemp("listings"))
    else:
        yield from _server(*request.param.split("-"))


def _twice(**conditions: object) -> Callable[[Store], object]:
    """Two pages of a line, each of 50 tasks."""

    def ask(store: Store) -> None:
        first = store.line(Line(queue="q", **conditions))  # type: ignore[arg-type]
        second = store.line(Line(queue="q", after=first.cursor, **conditions))  # type: ignore[arg-type]
        assert len(first.tasks) == len(second.tasks) == 50
        assert not {task.id for task in first.tasks} & {task.id for task in second.tasks}

    return ask


def _turns(store: Store) -> None:
    first = store.partitions("q", by="turn", limit=50)
    assert len(store.partitions("q", by="turn", limit=50, after=first[-1].turn)) == 50


def _stats(store: Store) -> None:
    (stats,) = store.stats(["q"])
    assert stats.lagging


@pytest.mark.parametrize(
    ("ask", "rows"),
    [
        (_twice(state=TaskState.QUEUED), 1000),
        (_twice(state=TaskState.FAILED), 1000),
        (_twice(state=TaskState.FAILED, backwards=True), 1000),
        (lambda store: store.line(Line(queue="q", state=TaskState.QUEUED, handler="rare")), LOOK),
        (lambda store: store.line(Line(queue="q", state=TaskState.RETRYING)), 1000),
        (lambda store: store.line(Line(queue="q", state=TaskState.QUEUED, partition="!7")), LOOK),
        (lambda store: store.partitions("q", ["!7"]), 100),
        (lambda store: store.partitions("q", limit=50, after="!5"), 1000),
        (lambda store: store.partitions("q", limit=50, stopped=True), 1000),
        (_turns, 1000),
        (_stats, MAX_COUNTED + 1000),
        (lambda store: store.find(Find(queue="q", handler="nobody", look=1000)), LOOK),
        (lambda store: store.find(Find(queue="q", states=[TaskState.FAILED], look=100)), 1000),
    ],
    ids=[
        "line",
        "dead",
        "dead-first",
        "rare",
        "retrying",
        "one",
        "code",
        "partitions",
        "stopped",
        "turns",
        "stats",
        "find",
        "find-dead",
    ],
)
def test_listing_reads_index_range(side: FilledStore, ask: Callable[[Store], object], rows: int) -> None:
    """Each listing reads a few rows for each that it shows, and never more than it may look at."""
    assert 0 < side.work(ask) < rows * side.each


def test_an_idle_worker_reads_no_tasks_of_other_queues(side: FilledStore) -> None:
    """Regardless of planner statistics, polling for work reads only the empty ranges of the worker's queue."""
    assert side.work(lambda store: store.wait(Wait(queues=["idle"], timeout=0))) < 100 * side.each
