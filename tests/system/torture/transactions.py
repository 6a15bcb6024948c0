"""The fault ``transactions``: several long transactions of callers enqueue concurrently, and stay open during work."""

import threading
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress

from taskmq import App
from taskmq._server.database.engine import Database
from tests.system.torture.rig import DidNotHappen, Rig, wait_for

TRANSACTIONS, CALLS = 8, 100
MAX_QUEUED = 100_000


class _Rollback(Exception):
    """Ends a transaction without its tasks."""


def hold_open(rig: Rig) -> None:
    """Enqueue in all transactions, require progress while they are open, and then commit every second one."""
    are_open, may_end = [threading.Event() for _ in range(TRANSACTIONS)], threading.Event()

    def transact(app: App, number: int) -> None:
        refs = [f"import.{uuid.uuid4().hex}" for _ in range(CALLS)]
        handlers = app.ref("work.plain", queue="plain"), app.ref("work.orders", queue="orders")
        with closing(Database(rig.place.url)) as database, suppress(_Rollback):
            with database.write() as connection:
                try:
                    for index, ref in enumerate(refs):
                        key = ref if index % 3 == 0 else None
                        handlers[index % 2].using(connection=connection, key=key).enqueue(ref)
                finally:
                    are_open[number].set()
                while not may_end.wait(1.0):
                    connection.exec_driver_sql("SELECT 1")
                if number % 2:
                    raise _Rollback  # the checker reports a task that runs without a record of its enqueue
                rig.journal.tell("enqueue", thread=number, refs=[(ref, None, 0, 0.0) for ref in refs])
            rig.journal.tell("enqueued", thread=number, refs=refs)

    with rig.app() as app, ThreadPoolExecutor(TRANSACTIONS) as pool:
        app.queue("orders").configure(max_queued=MAX_QUEUED)
        futures = [pool.submit(transact, app, number) for number in range(TRANSACTIONS)]
        try:
            with rig.fault("transactions"):
                wait_for(lambda: all(event.is_set() for event in are_open), "the transactions block each other")
                rig.resumes()
        finally:
            may_end.set()
        for future in futures:
            if (error := future.exception()) is not None:
                raise DidNotHappen(f"a transaction failed: {error}")
