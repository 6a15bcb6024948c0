"""Write the manual's page of benchmarks from a few figures of ``bench/results.md``.

python -m bench.report.manual
"""

import re
from collections.abc import Mapping
from pathlib import Path

from bench.report.sections import ORDINARY
from bench.report.tables import format_table, read_cells

ROOT = Path(__file__).resolve().parents[2]
RESULTS, PAGE = ROOT / "bench/results.md", ROOT / "docs/reference/benchmarks.md"
STORES = ("SQLite", "Redis", "PostgreSQL", "MariaDB")
ALL_STORES = (*STORES, "RabbitMQ")
SAME_WORK = " with the same work"

TEXT = """\
# Benchmarks

The first table answers how fast one queue is on each store. The later ones answer other questions with other workloads,
so compare figures only within one row of the first table, or within one later table.

The producers, the workers and the store shared two cores, with {versions}. Unless a method names the
disk, the files of PostgreSQL and MariaDB were in memory, and Redis had no persistence.
[All results](../../bench/results.md) has the other tables and the ranges.

## Highest rates

*How many tasks can one queue run?* Plan with the first two rows, which cover a task's whole path. The other rows
measure one part of that path. An empty cell was not measured.

{highest}

Redis is the fastest store in every row. For higher rates, enqueue in batches and
[use several queues](../operation/capacity.md#many-customers-on-one-queue). These are the methods of the rows:

* **Plain tasks** (`python -m bench.fleet --durable`). {highest_method}
* **Customers' tasks** are measured in the same way, but each task belongs to one of 1,000 customers, and has an order
  and a limit. The producers use much of the CPU time here, which hides a part of that cost. A worker on a backlog loses
  [about half](../../bench/results.md#ordered-partitions) of its rate to orders, and
  [a saturated queue](../../bench/results.md#the-ceiling-of-one-queue) can lose more.
* **Enqueueing alone** (`python -m bench.comparison.others`). One producer calls `enqueue()` in a loop. SQLite flushes
  each commit to disk, and RabbitMQ has quorum queues and publisher confirms.
* **A worker alone** (the same command). One worker with its default settings runs a backlog of handlers that do
  nothing. SQLite has `synchronous=normal`.
* **A single order** (`python -m bench.throughput.ordered`). All tasks have the same `ordered_by` value, so each starts
  only after the outcome of the previous one is stored.

## Floods

*How long does a small customer wait for a large one?* A large customer has 20,000 tasks of 100 ms, and the
workers have 16 slots. By calculation, the small customer would wait for two minutes in a first-in, first-out queue.
The table has its longest wait with taskmq (`python -m bench.floods`).

{floods}

A backlog delays the small customer by about one task. Even while the 20,000 tasks arrive or leave, it waits
for less than a second.

## Other libraries

*Is taskmq as fast as the alternatives?* One worker with 64 slots runs handlers that wait for {handler_time}.
It works on a backlog, so the rates exclude enqueueing.
All rows of a store do the same work, except those with keys and orders. The comparison with pgqueuer uses
coroutines, as that library does, so this table does not compare Redis with PostgreSQL.
The start latency is the median time from `enqueue()` to the handler, at 200 tasks a second
(`python -m bench.comparison.realistic`).

{realistic}

On Redis, taskmq runs more tasks than Celery and Dramatiq. On PostgreSQL, it runs slightly more than pgqueuer, but
needs more CPU time and starts them later. Single enqueues are faster with pgqueuer, and on SQLite with huey. If SQLite
flushes each commit, the library taskmq-py enqueues as fast as taskmq.

## An ordinary service

*What does a task cost as teams deploy PostgreSQL?* Each request inserts a row and enqueues a task in one transaction,
into one of three queues. The processes connect directly, or all through PgBouncer in transaction mode, where each
worker polls every 50 ms. The CPU time is that of one request and its task in all processes
(`python -m bench.comparison.ordinary`).

{ordinary}

taskmq needs more CPU time than pgqueuer and Procrastinate here, although the gap is small with direct connections at
20 tasks a second. At that rate, both start a task in about half of taskmq's time if they are connected directly.
Every library starts tasks later behind the pooler, where its worker polls, so
[connect workers directly](../operation/sql.md#pgbouncer) if you can.

## Ordered tasks

*How does taskmq compare with other queues that keep an order?* Each of 1,000 customers has one endless
order. Unlike in the first table, producers and handlers are coroutines,
whose enqueues share their round trips (`python -m bench.fleet`).

{groups}

taskmq is faster than graphile-worker and Procrastinate, and reaches three quarters of the rate of GroupMQ, which runs
on Node.js.
To size your own deployment, read [Capacity planning](../operation/capacity.md) and run `taskmq bench`.
"""
"""The conclusions are written by hand. Tests compare them with the figures."""


def _without_ratio(text: str) -> str:
    """Return the figure of a cell, and its CPU time."""
    figure, *remarks = re.split(r", | \(", text)
    return ", ".join([figure, *(remark for remark in remarks if remark.endswith(" CPU"))])


def _introduction(results: str, title: str) -> str:
    """Return the paragraph that was written together with a section's figures."""
    return results.partition(f"## {title}\n\n")[2].partition("\n")[0]


def _select(results: str, title: str, rows: Mapping[str, str], columns: Mapping[str, str]) -> str:
    """Return a table with new labels for some rows and columns of a section, and without ratios or ranges."""
    figures = {(cell.row, cell.column): _without_ratio(cell.text) for cell in read_cells(results, title)}
    lines = [[label, *(figures.get((row, column), "") for column in columns)] for row, label in rows.items()]
    if empty_rows := [label for label, *line in lines if not any(line)]:
        raise ValueError(f"the section {title!r} has no figures for {empty_rows}; measure it again")
    return format_table([["", *columns.values()], *lines])


def _rates_by_store(results: str) -> str:
    """Return the table of the highest rates, which has a column for every store and rows from several sections."""

    def read_figures(title: str) -> dict[tuple[str, str], str]:
        return {(cell.row, cell.column): _without_ratio(cell.text) for cell in read_cells(results, title)}

    fleet, comparison, orders = map(
        read_figures, ("Highest rates", "Comparison with other libraries", "Ordered partitions")
    )
    labels = ("plain tasks", "customers' tasks", "enqueueing alone", "a worker alone", "a single order")
    columns = [
        [
            store,
            fleet.get(("plain tasks: highest throughput", store), ""),
            fleet.get(("customers: highest throughput", store), ""),
            comparison.get((f"taskmq, {store}", "single enqueue, flushed to disk"))
            or comparison.get((f"taskmq, {store}", "single enqueue"), ""),
            comparison.get((f"taskmq, {store}", "one worker"), ""),
            orders.get(("one ordered partition with an ordinary handler", store), ""),
        ]
        for store in ALL_STORES
    ]
    rows = [list(row) for row in zip(["", *labels], *columns, strict=True)]
    if empty_rows := [label for label, *figures in rows if not any(figures)]:
        raise ValueError(f"the results have no figures for {empty_rows}; measure them again")
    return format_table(rows)


def _label_libraries(results: str) -> dict[str, str]:
    """Return labels for the rows with the same work, and for taskmq's rows with keys and orders."""
    rows = [cell.row for cell in read_cells(results, "A realistic workload")]
    same_work = {row: row.removesuffix(SAME_WORK) for row in rows if row.endswith(SAME_WORK)}
    own_rows = [f"taskmq, {store}" for store in STORES]
    return same_work | {row: f"{row}, with keys and orders" for row in rows if row in own_rows}


def _ordinary_service(results: str) -> str:
    """Return the table of the ordinary service, with all its rows and columns."""
    cells = read_cells(results, ORDINARY.title)
    rows, columns = {cell.row: cell.row for cell in cells}, {cell.column: cell.column for cell in cells}
    return _select(results, ORDINARY.title, rows, columns)


def page_text(results: str) -> str:
    """Return the manual's page, given the text of ``bench/results.md``."""
    stores = {name: name for name in STORES}
    floods = {
        "existing backlog: longest wait": "The tasks are waiting",
        "bulk: longest wait": "They are being enqueued",
        "fan-out: longest wait": "A handler returns them as steps",
        "cancel: longest wait": "They are being cancelled",
    }
    libraries = _label_libraries(results)
    measures = {"throughput": "Throughput", "median start latency": "Start latency"}
    groups = {"ordered groups: highest throughput": "taskmq"} | {
        f"ordered groups: highest throughput, {name.lower()}": name
        for name in ("graphile-worker", "Procrastinate", "GroupMQ")
    }
    return TEXT.format(
        versions=" on ".join(re.findall(r"It ran (taskmq \S+), (Python \d+\.\d+)", results)[0]),
        highest_method=_introduction(results, "Highest rates"),
        handler_time=re.findall(r"Handlers wait (\d+ ms)", _introduction(results, "A realistic workload"))[0],
        highest=_rates_by_store(results),
        floods=_select(results, "Floods", floods, stores),
        realistic=_select(results, "A realistic workload", libraries, measures),
        ordinary=_ordinary_service(results),
        groups=_select(results, "Many customers", groups, {name: name for name in ("Redis", "PostgreSQL")}),
    )


if __name__ == "__main__":
    PAGE.write_text(page_text(RESULTS.read_text()))
