"""The text of ``docs/benchmarks.md``, and the commands that fill its tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from bench.stores import STORES


class Section(NamedTuple):
    """A heading, its introduction, and the commands whose output forms its table."""

    title: str
    introduction: str
    commands: Sequence[str]


def _each_store(script: str, size: int, mariadb: int) -> list[str]:
    """Return a command for each store. MariaDB is slower, so it has its own size."""
    return [f"{script} {store} {mariadb if store == 'mariadb' else size}" for store in STORES]


COMPARISON = Section(
    "Comparison with other libraries",
    "Handlers do nothing. A ratio says how many times as fast taskmq is. taskmq's worker has its default settings, and "
    "the others have eight threads or a hundred coroutines. A library without a batch call enqueues in a loop. On "
    "SQLite, only the last column flushes each commit to disk; in the others `synchronous` is NORMAL, and OFF for "
    "huey. On RabbitMQ, both libraries use quorum queues and publisher confirms.",
    ["others redis 10000", "others sqlite 5000", "others postgresql 20000", "others rabbitmq 20000"],
)
REALISTIC = Section(
    "A realistic workload",
    "Handlers wait 10 ms, and 5% of the tasks fail once. Half of the tasks have 2 KB of arguments, an idempotency key "
    "and one of 1,000 ordered partitions. Celery and Dramatiq have neither keys nor partitions, and pgqueuer has no "
    "partitions, so they do less work. Each library has one worker process with 64 slots, which caps the throughput at "
    "about 6,000 tasks a second, and its default logging. Start latency is measured separately, at 200 tasks a second. "
    "In the rows with the same work, taskmq also runs coroutines and has no partitions. In the rows at 1 and 5 ms, a "
    "proxy adds that round-trip time.",
    [
        "realistic redis 6000",
        "realistic postgresql postgresql-same 4000",
        "realistic postgresql-1ms postgresql-5ms 3000",
        "realistic sqlite 4000",
    ],
)
SECTIONS = (
    COMPARISON,
    REALISTIC,
    Section(
        "Production conditions",
        "A proxy adds the round-trip time. `commit_delay` imitates a disk that needs 20 ms for a flush. The open "
        "transaction is read-only, like a backup, and tasks are claimed eight at a time meanwhile.",
        ["production 20000"],
    ),
    Section("Enqueueing", "One process enqueues the tasks.", _each_store("publish", 1000, 300)),
    Section(
        "Workers",
        "Handlers do nothing, so these rates are the limits of taskmq and the store.",
        _each_store("worker", 20_000, 4_000),
    ),
    Section(
        "Start latency",
        "The time from calling `enqueue()` to the handler's first line in another process. The flood keeps eight "
        "threads busy with short tasks.",
        [*_each_store("start", 100, 100), "start rabbitmq 100"],
    ),
    Section(
        "Ordered partitions",
        "A task in an ordered partition starts only after the previous task's outcome is stored. A "
        "[batch handler](batches.md) takes up to 100 consecutive tasks per call.",
        [*_each_store("ordered", 10_000, 3_000), *_each_store("batches", 5_000, 2_000)],
    ),
    Section(
        "Large backlogs",
        "A cycle enqueues, claims and settles ten tasks. The full store has a million tasks (MariaDB: 100,000), which "
        "are ready, in separate partitions or delayed. The nearly empty store has a thousand.",
        _each_store("scale", 1_000_000, 100_000),
    ),
    Section(
        "Cost per task",
        "[Capacity planning](capacity.md) uses these figures. SQLite runs in the calling process, whose CPU time "
        "includes it.",
        _each_store("costs", 30_000, 10_000),
    ),
    Section(
        "Redis Cluster",
        "Three masters with twelve queues, relative to one server. All of them share this machine's cores, so the "
        "table shows the client's overhead, not the capacity of a cluster.",
        ["cluster 3000"],
    ),
    Section(
        "The server",
        "Tasks go over HTTP and WebSocket. The bare app is a Starlette app that runs one INSERT per request.",
        ["server sqlite 2", "server postgresql 2"],
    ),
)

METHOD = """\
`make bench` wrote this page in one run of {minutes:.0f} minutes. The machine had {machine}, which producers, workers \
and stores shared. It ran {versions}. Tasks have 100 bytes of arguments unless a section says otherwise. SQLite \
flushes each commit to disk. PostgreSQL and MariaDB have their durable settings, but their data directories are in \
memory. Redis has no persistence. Expect lower rates for single calls across a network and on slower disks.

A figure is the median of several rounds, with the lowest and the highest round in brackets. For latencies of single \
calls, the brackets hold the 1st and the 99th percentile. A figure such as *0.97 ×* is a ratio, and the brackets then \
hold its range. The two sides of a ratio take turns, so ratios are more reliable than rates. The command in the first \
cell of a table measures that table again; it also accepts store names and a size."""

LIMITS = """\
* An urgent task waits for a free worker slot, because taskmq does not interrupt running tasks.
* `max_running`: claims from such a queue take its lock one at a time.
* Each queue with a rate or a limit adds to the cost of a claim. So does each queue in a claim that names handlers.
* SQLite: a single `enqueue()` waits for the disk. One process writes at a time, so more workers add little.
* PostgreSQL and MariaDB: a claim from thousands of queues reads their rows, and the rows of all queues that were
  created between them. It inspects every queue while dozens of them hold tasks that are more urgent than the claimed
  ones, while a thousand due tasks wait for maintenance, or during a long write transaction on PostgreSQL.
* PostgreSQL: after a million rows have changed, claims can take twice as long until autovacuum has run.
* PostgreSQL: claims get slower with every task while [a transaction stays open](capacity.md#open-transactions).
* MariaDB plans every statement again and has no notifications, so an idle worker polls every 40 ms.
* Redis: when hundreds of thousands of tasks become due together, single scripts block the server for up to 10 ms.
* Redis with `?lua=off`: concurrent claims from one queue conflict, so several processes are no faster than one.
* Redis Cluster: a claim runs one script for each queue that it takes tasks from. Give each worker few queues.
* The server: an application has one claim in the database at a time, and a node accepts 128 worker connections by
  default. Claim in batches."""

OTHER_BENCHMARKS = {
    "sizes": "every store operation among 10,000 queues and two million tasks",
    "crowds": "claims by a worker of 2,000 queues",
    "import_rows": "`taskmq enqueue --from` with a large file",
    "workflows": "workflow steps, relative to plain tasks",
    "documents": "the use of a budget, a small customer's wait and the calls after a 429, in `examples/documents`",
    "schedules": "thousands of schedules that are due at the same time",
    "long_tasks": "checkpoints, messages and sleeping tasks; with `dbos`, a comparison with DBOS",
    "children": "children relative to a workflow, and the delay of events",
    "celery_bridge": "a Celery project on taskmq, relative to Celery's own worker",
    "dashboard": "each dashboard page among two million tasks",
    "dashboard_customers": "each dashboard page with many partitions and a large workflow",
    "search": "searches among a million finished tasks",
    "tenants": "a light application on a server that another one floods",
    "soak": "memory, store size and claim latency over millions of tasks",
}
