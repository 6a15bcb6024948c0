"""Write the manual's page of benchmarks from a few figures of ``bench/results.md``.

python -m bench.report.manual
"""

import re
from collections.abc import Mapping
from pathlib import Path

from bench.report.tables import format_table, read_cells

ROOT = Path(__file__).resolve().parents[2]
RESULTS, PAGE = ROOT / "bench/results.md", ROOT / "docs/reference/benchmarks.md"
STORES = ("SQLite", "Redis", "PostgreSQL", "MariaDB")
SAME_WORK = " with the same work"

TEXT = """\
# Benchmarks

The first table shows how fast taskmq is on a real disk. In the others, the files of PostgreSQL and MariaDB are in
memory, and Redis has no persistence. Compare figures only within one table.

The producers, the workers and the store shared two cores, with {versions}.
[All results](../../bench/results.md) has the other tables, the ranges and the method.

## Highest rates

*How many tasks can one queue run?* {highest_method}
In the second row, each task belongs to one of 1,000 customers, and has an order and a limit
(`python -m bench.fleet --durable`).

{highest}

Redis is the fastest store. The producers use much of the CPU time here, which hides a part of the cost of customers.
A worker on a backlog loses [about half](../../bench/results.md#ordered-partitions) of its rate to
orders, and [a saturated queue](../../bench/results.md#the-ceiling-of-one-queue) can lose more.
For higher rates, enqueue in batches and [use several queues](../operation/capacity.md#many-customers-on-one-queue).

## Floods

*How long does a small customer wait for a large one?* A large customer has 20,000 tasks of 100 ms, and the
workers have 16 slots. In a first-in, first-out queue, the small customer would wait for two minutes.
The table has its longest wait (`python -m bench.floods`).

{floods}

A backlog delays the small customer by about one task. Even while the 20,000 tasks arrive or leave, it waits
for less than a second.

## Other libraries

*Is taskmq as fast as the alternatives?* One worker with 64 slots runs handlers that wait for {handler_time}.
It works on a backlog, so the rates exclude enqueueing.
All rows do the same work, except those with keys and orders.
The start latency is the median time from `enqueue()` to the handler, at 200 tasks a second
(`python -m bench.comparison.realistic`).

{realistic}

On Redis, taskmq runs more tasks than Celery and Dramatiq. On PostgreSQL, it runs as many as pgqueuer, but
needs a quarter more CPU time and starts them later. Single enqueues are faster with pgqueuer and with huey.

## Ordered tasks

*How does taskmq compare with other queues that keep an order?* Each of 1,000 customers has one endless
order. Unlike in the first table, producers and handlers are coroutines,
whose enqueues share their round trips (`python -m bench.fleet`).

{groups}

taskmq is faster than graphile-worker and Procrastinate, and slightly slower than GroupMQ, which runs on Node.js.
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


def _label_libraries(results: str) -> dict[str, str]:
    """Return labels for the rows with the same work, and for taskmq's rows with keys and orders."""
    rows = [cell.row for cell in read_cells(results, "A realistic workload")]
    same_work = {row: row.removesuffix(SAME_WORK) for row in rows if row.endswith(SAME_WORK)}
    own_rows = [f"taskmq, {store}" for store in STORES]
    return same_work | {row: f"{row}, with keys and orders" for row in rows if row in own_rows}


def page_text(results: str) -> str:
    """Return the manual's page, given the text of ``bench/results.md``."""
    stores = {name: name for name in STORES}
    measured_stores = {cell.column for cell in read_cells(results, "Highest rates")}
    servers = {name: name for name in STORES if name in measured_stores}
    highest = {"plain tasks: highest throughput": "plain tasks", "customers: highest throughput": "customers' tasks"}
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
        highest=_select(results, "Highest rates", highest, servers),
        floods=_select(results, "Floods", floods, stores),
        realistic=_select(results, "A realistic workload", libraries, measures),
        groups=_select(results, "Many customers", groups, {name: name for name in ("Redis", "PostgreSQL")}),
    )


if __name__ == "__main__":
    PAGE.write_text(page_text(RESULTS.read_text()))
