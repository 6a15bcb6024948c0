"""The text of ``bench/results.md``, and the commands that fill its tables."""

from collections.abc import Sequence
from typing import NamedTuple

from bench.support.stores import STORES

MAIN_FLOODS = "bulk large-arguments transaction fan-out cancel"
SERVERS = ("postgresql", "mariadb", "redis")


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
    "huey. On RabbitMQ, both libraries use quorum queues and publisher confirms.\n\n"
    "![Tasks per second of each library, for one worker and for single enqueues](results.svg)",
    [
        "comparison.others redis 10000",
        "comparison.others sqlite 5000",
        "comparison.others postgresql 10000",
        "comparison.others rabbitmq 10000",
    ],
)
REALISTIC = Section(
    "A realistic workload",
    "Handlers wait 1 ms, and 5% of the tasks fail once. Half of the tasks have 2 KB of arguments, an idempotency key "
    "and one of 1,000 ordered partitions. Celery and Dramatiq have neither keys nor partitions, and pgqueuer has no "
    "partitions, so they do less work. Each library has one worker process with 64 slots and its default logging, and "
    "runs a backlog. Start latency is measured separately, at 200 tasks a second. In the rows with the same work, "
    "taskmq omits what the others lack, and uses coroutines where pgqueuer does. In the rows at 5 ms, the work "
    "is also the same, and a proxy adds that round-trip time.",
    [
        "comparison.realistic redis redis-same 8000",
        "comparison.realistic postgresql postgresql-same 6000",
        "comparison.realistic postgresql-5ms 2000",
        "comparison.realistic sqlite 4000",
    ],
)
ORDINARY = Section(
    "An ordinary service",
    "One producer makes requests at random times. Each inserts a row and enqueues a task in one transaction, with "
    "psycopg. The tasks use three queues in turn, and one worker with 32 slots runs coroutines that wait 2 ms. In the "
    "rows with PgBouncer, the producer and the worker both connect through version 1.24 in transaction mode, with "
    "`max_prepared_statements`, and each worker polls every 50 ms. The CPU time is that of one request and its task in "
    "the producer, the worker, the server and the pooler. A ratio is taskmq's CPU time divided by that library's. The "
    "start latency is the median time from the enqueue to the handler. A round takes three seconds on new tables, so "
    "it omits most periodic work.",
    ["comparison.ordinary 600"],
)
HIGHEST = Section(
    "Highest rates",
    "At least 24 producers enqueue single tasks into one queue at rising rates, and four workers run handlers of 2 to "
    "20 ms. The stores write to a real disk: PostgreSQL and MariaDB flush each commit, and Redis has `appendonly yes`, "
    "which flushes once a second. After each rate is the CPU time of one task in all processes. Each figure is one "
    "search, which fails if the slots or the producers were the limit.",
    [f"fleet --durable --rounds=1 {store} highest 3000" for store in SERVERS],
)
FLEET = Section(
    "Many customers",
    "Sixteen producers enqueue 250 tasks a second singly, and sixteen workers with eight slots each run them. A round "
    "trip takes 1 ms, and a handler waits 50 to 500 ms. Each of 1,000 customers has orders of three tasks and a "
    "limit. The workers on a backlog have four slots each and handlers of at most 5 ms. "
    "With ordered groups, each customer has one endless order "
    "and no limit, and producers and handlers are coroutines unless the row says otherwise. A library for Node.js runs "
    "in one process. Highest rates and overloads have the fleet of the previous table, with the stores in memory. "
    "The ratio in a row that names a library is taskmq's figure divided by that library's. In an "
    "*overload*, the workers start less than 90% of the offered tasks. The rate then falls further, because the "
    "[arrivals take CPU time from the workers](../docs/operation/capacity.md#overload). The CPU time of an arrival is "
    "that of one call in the producers and their connections, including a rejected call, and the CPU time of a start "
    "is that of the workers and theirs. Each figure is one run or one search.",
    [
        "fleet --rounds=1 postgresql mariadb redis customers 4000",
        "fleet --rounds=1 postgresql backlog overload idle 3000",
        *(f"fleet --rounds=1 {store} peers 3000" for store in ("postgresql", "redis")),
    ],
)
QUEUES = Section(
    "Customers in several queues",
    "Ordered tasks of 1,000 customers with a plan are enqueued singly, and [divided among the "
    "queues](../docs/operation/redis.md#dividing-customers-among-queues). A busy worker then runs each queue's "
    "backlog, and claims about 64 tasks at a time. A figure is the CPU time of the busiest of three masters, including"
    " the enqueues, or that of the worker and the server in the calls that lock the busiest queue. Both are divided by"
    " the tasks of all queues. A ratio is relative to one queue. The queues' names spread them evenly over the "
    "masters. A lock is also held during round trips and the flush of a commit, which these figures exclude.",
    ["throughput.capacity redis postgresql 6000"],
)
FEATURES = (
    Section(
        "Cost of each feature",
        "A figure is the cost of one task, from a single enqueue to its end. Its argument has 300 bytes unless the row "
        "says otherwise. The tasks are enqueued into a paused queue, which a worker then empties. In this table and "
        "the next four, round trips are those of the caller plus those of the worker, and each figure is one run.",
        _each_store("features tasks", 300, 300),
    ),
    Section(
        "Cost of jobs",
        "A figure is the cost of one step, child, checkpoint, event or message, on a worker with eight slots. DBOS "
        "runs in one process and polls its queues every 20 ms, and its counterpart of a step or a child is a workflow "
        "in a queue. The ratio in its rows is taskmq's CPU time divided by that of DBOS.",
        _each_store("features jobs", 200, 200),
    ),
    Section(
        "Waiting for results",
        "The median time from the handler's return to that of `result()` or `aresult()`, and the cost of the task with "
        "its waiter. The durations of the tasks vary by half.",
        _each_store("features results", 200, 200),
    ),
    Section(
        "Django, Celery and the server",
        "The cost of one task, when tasks arrive singly every 4 ms at a running worker. The ratio in a row that names "
        "a library is taskmq's CPU time divided by that library's. The worker of django-tasks-db polls every 20 ms, "
        "and the Celery app has two processes. The server's round trips are those to its database.",
        ["features django celery server 200"],
    ),
    Section(
        "Pages, listings and schedules",
        "The cost of one call, without a cached page. Each customer has six tasks with two orders and a limit. The "
        "small store has three queues and a workflow of five steps, and the large one 20 queues and a workflow of "
        "1,000 steps.",
        _each_store("features operating", 12_000, 12_000),
    ),
    Section(
        "Starting a program",
        "The lowest CPU time of three starts, with compiled modules and without the store's time.",
        ["features redis postgresql starting 3"],
    ),
)
SECTIONS = (
    HIGHEST,
    FLEET,
    QUEUES,
    Section(
        "Floods",
        "The longest wait of a small customer's task or an urgent one, while 20,000 ordered tasks of a large customer "
        "arrive or leave. Two workers have eight slots each, and a task takes about 0.1 s. A ratio is relative to the "
        "wait with an existing backlog. The large arguments are 80 MB in one atomic call. That call and a transaction "
        "hold SQLite's only write lock until they commit. Each figure is one run.",
        [f"floods {store} {'' if store == 'postgresql' else MAIN_FLOODS} 20000" for store in STORES],
    ),
    Section(
        "Cancelling a large job",
        "The duration of `cancel()`, while no worker runs. Each figure is one run.",
        ["floods steps 10000", "floods documents 1000"],
    ),
    Section(
        "Nested jobs",
        "In the first rows, each page creates the next, and the CPU time includes the store's. The periodic checks "
        "of waiting parents are turned off there. The job of four levels "
        "alternates between steps and children, and one worker with eight slots runs it. Each figure is one run.",
        _each_store("features.nested_jobs", 1000, 1000),
    ),
    *FEATURES,
    COMPARISON,
    REALISTIC,
    ORDINARY,
    Section(
        "Fairness compared with Temporal",
        "A large customer has enqueued 1,000 tasks of 0.1 s, and one worker has 16 slots. Ten small customers then "
        "enqueue one task each. The CPU time is that of an empty task in all processes. Each side stores its tasks in "
        "a SQLite file. Temporal runs standalone activities with fairness keys on its *development server*, which is "
        "not tuned for speed. Each figure is one run.",
        ["comparison.fairness 1000"],
    ),
    Section(
        "Production conditions",
        "A proxy adds the round-trip time. `commit_delay` imitates a disk that needs 20 ms for a flush. The open "
        "transaction is read-only, like a backup, and tasks are claimed eight at a time meanwhile. taskmq adapts to "
        "it after 30 seconds. Each rate is one run.",
        ["throughput.production 20000"],
    ),
    Section(
        "The ceiling of one queue",
        "Six claimers settle and claim tasks of one queue on PostgreSQL without a pause, so that its lock is always "
        "held. A proxy adds the round-trip time. A slower disk lowers these rates, because the lock is held until the "
        "commit is flushed. A figure is a *lower bound* if the process of the claimers and the proxy was the limit.",
        ["throughput.queue_lock 20000"],
    ),
    Section(
        "Start latency",
        "The time from calling `enqueue()` to the handler's first line in another process. The flood keeps eight "
        "threads busy with short tasks.",
        [*_each_store("throughput.start", 60, 60), "throughput.start rabbitmq 60"],
    ),
    Section(
        "Enqueueing from SQL",
        "One worker converts the rows of an [inbox](../docs/guides/inbox.md). Redis has its inbox in PostgreSQL. The "
        "periodic task is the usual recipe for an outbox, which takes 500 rows of a customer each second. The sender "
        "inserts 5,000 rows singly, in one transaction and without round trips. The conversion is one run.",
        _each_store("features.inbox", 40_000, 40_000),
    ),
    Section(
        "Ordered partitions",
        "A task in an ordered partition starts only after the previous task's outcome is stored. A "
        "[batch handler](../docs/guides/batches.md) takes up to 100 consecutive tasks per call.",
        [*_each_store("throughput.ordered", 10_000, 3_000), *_each_store("throughput.batches", 5_000, 2_000)],
    ),
    Section(
        "Large backlogs",
        "A cycle enqueues, claims and settles ten tasks. The full store has 300,000 tasks (MariaDB: 100,000), which "
        "are ready, in separate partitions or delayed. The nearly empty store has a thousand.",
        _each_store("scaling.large_queue", 300_000, 100_000),
    ),
    Section(
        "Cost per task",
        "[Capacity planning](../docs/operation/capacity.md) uses these figures. SQLite runs in the calling process, "
        "whose CPU time includes it.",
        _each_store("throughput.costs", 20_000, 10_000),
    ),
    Section(
        "The server",
        "Tasks go over HTTP and WebSocket. The bare app is a Starlette app that runs one INSERT per request.",
        [f"server {store} submits batches worker 1" for store in ("sqlite", "postgresql")],
    ),
)

METHOD = """\
`make bench` measures these tables in {minutes:.0f} minutes. Unless a table names another machine or version, the \
producers, workers and stores shared {machine}. It ran {versions}. Tasks have 100 bytes of arguments unless a \
section says otherwise. SQLite flushes each commit to disk. Except for the highest rates, PostgreSQL and MariaDB have \
their durable settings with their data directories in memory, and Redis has no persistence. \
Expect lower rates for single calls across a network and on slower disks. \
The speed of a virtual machine can halve within an hour, so compare figures only within one table.

A figure is the median of several rounds, with the lowest and the highest round in brackets. For latencies of single \
calls, the brackets hold the 1st and the 99th percentile. A figure such as *0.97 ×* is a ratio, and the brackets then \
hold its range. A range within 20% is omitted, unless it lies on both sides of 1 ×. \
A time with *CPU* is the CPU time of one task in all processes, without a proxy's. \
The two sides of a ratio take turns, so ratios are more reliable than rates. A ratio is the median of \
the rounds' ratios, and can differ from the quotient of the two rates. The command in the first cell of a table \
measures that table again; it also accepts store names and a size. The folder `bench/` has further \
benchmarks, each described in its docstring."""

LIMITS = """\
* `max_running`: claims from such a queue take its lock one at a time.
* Each queue with a rate or a limit adds to the cost of a claim. So does each queue in a claim that names handlers.
* SQL stores: a claim from thousands of queues inspects each of them that has tasks.
* PostgreSQL: after a million rows have changed, claims can take twice as long until autovacuum has run.
* MariaDB has no notifications, so an idle worker polls every 40 ms.
* MariaDB: with `mysql+mysqldb://`, the calls for a customer's task need 30% less CPU time in Python than with PyMySQL.
* Redis: when hundreds of thousands of tasks become due together, single scripts block the server for up to 10 ms.
* Redis with `?lua=off`: concurrent claims from one queue conflict, so several processes are no faster than one.
* Redis Cluster: a claim runs one script for each queue that it takes tasks from. Give each worker few queues.
* The server: an application has one claim in the database at a time, and a node accepts 128 worker connections by
  default. Claim in batches."""

SEPARATE_MEASUREMENTS = """\
`make bench` does not repeat these measurements, which do not depend on the machine.

### Waits of light and heavy customers

In a checkout, `python -m bench.customers.replay LOG.csv --slots N` replays a log with the columns `arrival`, \
`customer` and `duration` in simulated time. The *heavy* customers are the fewest who bring half of the work.

The table has the mean waits at two sites of the LCG grid log (Parallel Workloads Archive, provided by Hui Li), with \
each user as a customer. The slots give loads of 30, 50 and 75%. This command converts site 12:

    zcat LCG.swf.gz | awk 'BEGIN {print "arrival,customer,duration"} $16 == 12 {print $2 "," $12 "," $4}'

| site, slots | light, with turns | light, with `share="time"` | heavy, with turns | heavy, with `share="time"` |
|---|---|---|---|---|
| 12, 149 | 8.2 min | 4.7 min | 73.3 min | 85.4 min |
| 12, 89 | 47.1 min | 14.1 min | 285.5 min | 285.6 min |
| 12, 59 | 381.6 min | 67.6 min | 764.8 min | 748.9 min |
| 29, 145 | 2.4 min | 1.1 min | 283.1 min | 284.0 min |
| 29, 87 | 28.2 min | 12.3 min | 974.4 min | 981.2 min |
| 29, 58 | 87.4 min | 39.5 min | 2,528.8 min | 2,557.2 min |

### Celery's integration tests

Of 407 of Celery 5.7.0's integration tests, 354 pass on a worker in its own process. Fourteen are skipped or expected \
to fail, and 39 fail: 15 expect the worker in the test's process, 10 use protocol 1, 9 use rejected remote commands, \
2 start `celery beat` or `celery worker`, 2 expect a single slot, and one expects a duplicate message to run twice."""
