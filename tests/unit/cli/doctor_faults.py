"""The faults that ``doctor`` must find, and how to cause each."""

import dataclasses
import itertools
import sqlite3
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any, NamedTuple

import msgspec
import pytest

from taskmq import App, Limit, Partition
from taskmq._app.doctor import facts
from taskmq._handlers.hooks import Hooks
from taskmq._jobs.schedules.scheduler import decide_due, declare
from taskmq._jobs.workflows.plan import Plan
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._model.message import Message
from taskmq._rules.schedule import Definition, Interval
from taskmq._stores.base import (
    ENQUEUE_BATCH,
    Claim,
    Enqueue,
    Settle,
    Settlement,
    Start,
    Store,
    WorkerInfo,
)
from taskmq._stores.registry import open_store
from taskmq._stores.sql.sqlite import diagnostics
from taskmq.outcome import Dead, Defer
from taskmq.schedules import put
from taskmq.testing.clock import FakeClock

URL = "sqlite:///shop.db"
SECOND = 1_000_000
HOUR = 3600 * SECOND


class FaultSetup:
    """The folder, patches and resources with which a test causes a fault. They last until the end of the test."""

    def __init__(self, patch: pytest.MonkeyPatch, stack: ExitStack) -> None:
        self.patch = patch
        self.stack = stack
        self.numbers = itertools.count()

    def store(self, ago: int = 0, url: str = URL) -> Store:
        """Open the store with a clock that is behind by the given number of microseconds."""
        clock = FakeClock(time.time_ns() // 1000 - ago) if ago else None
        return self.stack.enter_context(closing(open_store(url, clock=clock)))

    def enqueue(self, store: Store, queue: str = "mail", count: int = 1, **fields: Any) -> list[str]:
        """Tasks whose publisher has the store's clock; returns their ids."""
        app = self.stack.enter_context(App("memory://"))
        bound = app.ref("shop.send", queue=queue).using(**fields)
        ids = [f"{store.now() // 1000:012x}7{next(self.numbers):019x}" for _ in range(count)]
        messages = [msgspec.structs.replace(bound.message("a"), id=task_id) for task_id in ids]
        store.enqueue(Enqueue(messages=messages))
        return [message.id for message in messages]

    def work(self, store: Store, **fields: Any) -> None:
        """A live worker's row that nothing is wrong with."""
        row = WorkerInfo(
            id="w1",
            host="h1",
            pid=1,
            queues=["mail"],
            pool="processes",
            concurrency=4,
            version="1",
            started_at=0,
            handlers=("shop.fetch", "shop.send"),
            clock=store.now(),
        )
        store.heartbeat(dataclasses.replace(row, **fields), HOUR)

    def sql(self, *statements: str) -> None:
        with closing(sqlite3.connect("shop.db")) as connection:
            for statement in statements:
                connection.execute(statement)
            connection.commit()


def newer_schema(fault_setup: FaultSetup) -> None:
    fault_setup.store().close()
    fault_setup.sql("UPDATE taskmq_schema SET version=99")


def no_database(fault_setup: FaultSetup) -> None:
    Path("shop.db").write_text("Dear diary, " * 100)


def no_directory(fault_setup: FaultSetup) -> None:
    pass


def old_library(fault_setup: FaultSetup) -> None:
    fault_setup.patch.setattr(sqlite3, "sqlite_version_info", (3, 34, 1))


def locked(fault_setup: FaultSetup) -> None:
    fault_setup.store().close()
    other = fault_setup.stack.enter_context(closing(sqlite3.connect("shop.db", isolation_level=None)))
    other.execute("BEGIN IMMEDIATE")


def nothing(fault_setup: FaultSetup) -> None:
    pass


def no_permission(fault_setup: FaultSetup) -> None:
    fault_setup.patch.setattr(diagnostics.os, "access", lambda path, mode: not str(path).endswith(".db"))


def network_disk(fault_setup: FaultSetup) -> None:
    Path("mounts").write_text(f"/dev/x / ext4 rw 0 0\nsrv:/x {str(Path.cwd()).replace(' ', chr(92) + '040')} nfs4 rw\n")
    fault_setup.patch.setattr(diagnostics, "MOUNTS", Path("mounts").resolve())


def little_room(fault_setup: FaultSetup) -> None:
    fault_setup.patch.setattr(diagnostics, "disk_usage", lambda _: type("Usage", (), {"free": 100 * diagnostics.MIB}))


def no_room(fault_setup: FaultSetup) -> None:
    fault_setup.patch.setattr(diagnostics, "disk_usage", lambda _: type("Usage", (), {"free": 1 * diagnostics.MIB}))


def big_log(fault_setup: FaultSetup) -> None:
    fault_setup.enqueue(fault_setup.store())  # it stays open, so the log stays, too
    fault_setup.patch.setattr(diagnostics, "BIG_WAL", 1000)


def damaged_pages(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.enqueue(store, count=50)
    store.close()
    with closing(sqlite3.connect("shop.db")) as connection:
        (page,) = connection.execute("SELECT rootpage FROM sqlite_master WHERE name='taskmq_history'").fetchone()
        (size,) = connection.execute("PRAGMA page_size").fetchone()
    with Path("shop.db").open("r+b") as file:
        file.seek((page - 1) * size)
        file.write(b"\xff" * size)


def wrong_clock_here(fault_setup: FaultSetup) -> None:
    right = facts._clock
    fault_setup.patch.setattr(facts, "_clock", lambda: right() + 60 * SECOND)


def wrong_clock_of_a_worker(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store, clock=store.now() - 60 * SECOND)


def wrong_clock_of_a_publisher(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    ahead = f"{store.now() // 1000 + 60_000:012x}7" + "0" * 19
    store.enqueue(Enqueue(messages=[Message(id=ahead, queue="mail", handler="shop.send", body=b"{}")]))


def store_clock_set_back(fault_setup: FaultSetup) -> None:
    ahead = fault_setup.store(ago=-HOUR)
    fault_setup.enqueue(ahead)
    fault_setup.work(fault_setup.store())


def unknown_handler(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.enqueue(store, count=2)
    fault_setup.work(store, handlers=("other",))


def another_version(fault_setup: FaultSetup) -> None:
    fault_setup.work(
        fault_setup.store(), misfits={"shop.send": "shop.send(to) cannot be called this way: too many arguments"}
    )


def handler_of_another_app(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    store.enqueue(Enqueue(messages=[Message(id=f"{1:032x}", queue="mail", handler="shop.gone", body=b"{}")]))


def no_worker(fault_setup: FaultSetup) -> None:
    fault_setup.enqueue(fault_setup.store(), count=3)


def no_worker_later(fault_setup: FaultSetup) -> None:
    fault_setup.enqueue(fault_setup.store(), run_after=3600)


def paused_queue(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=3)
    store.pause_queue("mail", True)


def held_partitions(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    with App(URL) as app:
        app.queue("mail").configure(on_dead="hold")
    for code in "abcdefg":
        fault_setup.enqueue(store, count=2, partition=f"!{code}")
    for _ in "abcdefg":
        claimed = store.claim(Claim(queues=["mail"], limit=1, worker="w1")).deliveries
        store.settle(Settle(items=[Settlement(delivery, Dead("failed")) for delivery in claimed]))


def paused_partition(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=2, partition="p")
    store.pause_partition("mail", "p", True)


def paused_limit(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    store.pause_limit("stripe", None)
    store.pause_limit("brief", 30_000_000)
    fault_setup.enqueue(store, count=3, limit=Limit("stripe", 1))
    fault_setup.enqueue(store, limit=Limit("brief", 1))
    store.claim(Claim(queues=["mail"], limit=3, worker="w1"))


def spent_rate(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=3, limit=Limit("stripe", rate="1/h"))
    store.claim(Claim(queues=["mail"], limit=3, worker="w1"))


def spent_rates_of_customers(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    for customer, count in [("acme", 2), ("bolt", 3)]:
        fault_setup.enqueue(store, count=count, partition=Partition(customer, rate="1/h"))
    store.claim(Claim(queues=["mail"], limit=5, worker="w1"))


def blocked_partition(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=2, partition="!x")
    (first,) = store.claim(Claim(queues=["mail"], limit=1, worker="w1")).deliveries
    store.settle(Settle(items=[Settlement(first, Defer(HOUR))]))


def block_that_is_over(fault_setup: FaultSetup) -> None:
    past = fault_setup.store(ago=HOUR)
    fault_setup.enqueue(past, count=2, partition="!x")
    (first,) = past.claim(Claim(queues=["mail"], limit=1, worker="w1")).deliveries
    past.settle(Settle(items=[Settlement(first, Defer(SECOND))]))
    fault_setup.work(fault_setup.store())


def lease_that_is_over(fault_setup: FaultSetup) -> None:
    past = fault_setup.store(ago=HOUR)
    fault_setup.enqueue(past)
    past.claim(Claim(queues=["mail"], limit=1, worker="gone"))


def due_and_not_in_line(fault_setup: FaultSetup) -> None:
    past = fault_setup.store(ago=HOUR)
    fault_setup.enqueue(past, run_after=60)
    fault_setup.work(fault_setup.store())


def long_wait(fault_setup: FaultSetup) -> None:
    fault_setup.enqueue(fault_setup.store(ago=HOUR))
    fault_setup.work(fault_setup.store())


def dead_letters(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=100)
    claimed = store.claim(Claim(queues=["mail"], limit=100, worker="w1")).deliveries
    store.settle(Settle(items=[Settlement(delivery, Dead("failed")) for delivery in claimed]))


def resting_schedule(fault_setup: FaultSetup) -> None:
    """Of code that no worker runs any more."""
    store = fault_setup.store()
    fault_setup.work(store)
    declare(store, {"nightly": _hourly()})
    decide_due(store)


def overdue_schedule(fault_setup: FaultSetup) -> None:
    """Made an hour ago; a worker lives and does not look."""
    put(fault_setup.store(ago=HOUR), "hourly", _hourly())
    fault_setup.work(fault_setup.store())


def broken_start(fault_setup: FaultSetup) -> None:
    """Of more steps than one call stores; the caller died after the first one, an hour ago."""
    store: Any = fault_setup.store(ago=HOUR)
    app = App("memory://")
    step = app.ref("shop.send", queue="mail").step
    plan = Plan([step(number) for number in range(ENQUEUE_BATCH + 1)])
    start = store.start_steps

    def die(params: Start, connection: Any = None) -> Any:
        raise SystemExit

    def start_once(params: Start, connection: Any = None) -> Any:
        store.start_steps = die
        return start(params, connection)

    store.start_steps = start_once
    with pytest.raises(SystemExit):
        plan.start(store, {"key": "k"}, Hooks())
    fault_setup.work(fault_setup.store(), handlers=("shop.send", ROOT))


def _hourly() -> Definition:
    task = Message(id="", queue="mail", handler="shop.send", body=b"{}")
    return Definition(task=task, trigger=Interval(HOUR // 60))


def settings_drift(fault_setup: FaultSetup) -> None:
    App("sqlite:///shop.db").queue("mail").configure(weight=7)


def two_versions(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.work(store, id="w2", version="2")


def silent_worker(fault_setup: FaultSetup) -> None:
    past = fault_setup.store(ago=21 * SECOND)
    fault_setup.work(past)


def tampered(column: str, value: str) -> Callable[[FaultSetup], None]:
    def tamper(fault_setup: FaultSetup) -> None:
        store = fault_setup.store()
        fault_setup.work(store)
        for number in range(3):
            fault_setup.enqueue(store, priority=number)
        fault_setup.sql(f"UPDATE taskmq_tasks SET {column}={value} WHERE priority=0")

    tamper.__name__ = f"tampered_{column}"
    return tamper


def short_lease_of_a_queue(fault_setup: FaultSetup) -> None:
    App("sqlite:///shop.db").queue("mail").configure(lease=1.0)


class Fault(NamedTuple):
    make: Callable[[FaultSetup], None]
    level: str
    check: str
    text: str
    fix: str
    url: str | None = URL
    """None: by the app."""


FAULTS = [
    Fault(nothing, "error", "store", "is not a store's URL", "correct the configuration", "nonsense"),
    Fault(nothing, "error", "store", "the scheme must be one of", "correct the configuration", "ftp://x"),
    Fault(nothing, "error", "store", "no module 'nosuch'", "correct the configuration", "app nosuch"),
    Fault(newer_schema, "error", "store", "has schema 99, made by a newer taskmq", "correct"),
    Fault(no_database, "error", "store", "not a SQLite database", "correct"),
    Fault(no_directory, "error", "store", "directory of .* does not exist", "correct", "sqlite:///no/x.db"),
    Fault(old_library, "error", "store", "is too old: .* need 3.37", "correct"),
    Fault(locked, "error", "store", "is locked: .* holds it", "stop the process that locks it", f"{URL}?timeout=0"),
    Fault(
        nothing,
        "warning",
        "durability",
        "a power cut may lose the last",
        "remove .* from the URL",
        f"{URL}?synchronous=normal",
    ),
    Fault(nothing, "error", "durability", "may lose everything", "remove .* from the URL", f"{URL}?synchronous=off"),
    Fault(nothing, "warning", "durability", "no other process sees them", "use sqlite:///", "memory://"),
    Fault(no_permission, "error", "permissions", "shop.db cannot be written", "the workers' user"),
    Fault(network_disk, "warning", "filesystem", r"network file system \(nfs4\)", "on a local disk"),
    Fault(little_room, "warning", "disk", "has 100 MiB left", "make room"),
    Fault(no_room, "error", "disk", "has 1 MiB left", "make room"),
    Fault(big_log, "warning", "wal", "shop.db-wal has 0 MiB", "end its transaction"),
    Fault(damaged_pages, "error", "integrity", "shop.db is damaged", "restore a backup"),
    Fault(wrong_clock_here, "warning", "clock", "this machine is (59|6.) s ahead of", "synchronize it with NTP"),
    Fault(
        wrong_clock_of_a_worker,
        "warning",
        "clock",
        "clock of worker w1 on h1 is 6. s behind",
        "synchronize it with NTP",
    ),
    Fault(wrong_clock_of_a_publisher, "warning", "clock", "the producer of task 0.* was (5.|60) s ahead", "with NTP"),
    Fault(store_clock_set_back, "error", "clock", "enqueued 3,[56].. s in the future", "correct the store's clock"),
    Fault(unknown_handler, "error", "handlers", "2 unfinished .* shop.send, which no live worker", "deploy code"),
    Fault(
        another_version, "warning", "misfits", r"worker w1 on h1 cannot call shop.send .*: shop.send\(to\)", "defaults"
    ),
    Fault(handler_of_another_app, "warning", "handlers", "shop.gone, which this app does not know", "--handler", None),
    Fault(no_worker, "error", "workers", "3 tasks wait in queue mail, and no live worker", "--queues mail"),
    Fault(no_worker_later, "warning", "workers", "1 task is due later in queue mail", "--queues mail"),
    Fault(long_wait, "warning", "backlog", "priority 0 has waited 6. min in queue mail", "--queues mail"),
    Fault(paused_queue, "warning", "paused", "queue mail is paused, and 3 tasks wait", "taskmq queue resume mail"),
    Fault(paused_limit, "warning", "paused", "limit stripe is paused, and 3 tasks wait", "taskmq limit resume stripe"),
    Fault(
        held_partitions,
        "warning",
        "partitions",
        r"7 orders \(!a, !b, !c, !d, !e, …\) of queue mail are .* 7 tasks",
        "failed retry --all --queue mail",
    ),
    Fault(
        paused_partition,
        "warning",
        "partitions",
        "customer p of queue mail is paused, with 2 tasks",
        "taskmq customer resume p",
    ),
    Fault(
        blocked_partition,
        "warning",
        "partitions",
        "!x of queue mail is blocked .* up to 3,[56][0-9]{2} s",
        "task run ID",
    ),
    Fault(
        spent_rate,
        "warning",
        "rates",
        "2 tasks with the limit stripe must wait for its rate, 1 in 3600 s; .* in 3,[56][0-9]{2} s",
        "a higher rate",
    ),
    Fault(
        spent_rates_of_customers,
        "warning",
        "rates",
        "2 tasks of customer bolt in queue mail must wait for its rate, .* in 3,[56][0-9]{2} s; .* 1 other customer",
        "taskmq customer configure bolt --rate",
    ),
    Fault(
        block_that_is_over,
        "error",
        "housekeeping",
        "!x of queue mail is still .* although the delay has passed",
        "the workers' logs",
    ),
    Fault(lease_that_is_over, "error", "housekeeping", "1 task counts as running", "start a worker"),
    Fault(due_and_not_in_line, "warning", "housekeeping", "1 task fell due up to 3,[0-9]+ s ago", "workers' logs"),
    Fault(dead_letters, "warning", "dead-letters", "100 failed tasks are in queue mail", "failed list --queue mail"),
    Fault(
        resting_schedule,
        "warning",
        "schedules",
        "schedule nightly is inactive: no live worker",
        "schedule delete nightly",
    ),
    Fault(
        broken_start, "error", "workflows", "was not stored completely", "start it once more with its key k, or taskmq"
    ),
    Fault(overdue_schedule, "error", "schedules", "tick of schedule hourly is overdue", "start a worker"),
    Fault(settings_drift, "warning", "settings", "mail: weight is 7 in the store and 3 in the app", "configure", None),
    Fault(short_lease_of_a_queue, "warning", "lease", "lease of queue mail is 1 s", "at least 5 s"),
    Fault(two_versions, "warning", "versions", "different versions of taskmq: 1, 2", "upgrade"),
    Fault(silent_worker, "warning", "heartbeat", "w1 on h1 was last seen 2[1-9] s ago", "is hung"),
    *[
        Fault(tampered(column, value), "error", "content", "1 unfinished tasks have been changed", "repair the rows")
        for column, value in (
            ("body", "'{garbage'"),
            ("body", "7"),
            ("attempt_log", "'{garbage'"),
            ("tags", "5"),
        )
    ],
]
