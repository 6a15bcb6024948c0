"""Orders whose tasks arrive as inbox rows and as calls. One has a bad row. ``promises/inbox.py`` has the checks.

The inbox is a separate SQLite file, so a worker enqueues a row's task before it deletes the row.
"""

import json
import sqlite3
import tempfile
import time
from contextlib import ExitStack, closing, contextmanager
from datetime import UTC, datetime
from random import Random

from taskmq import App, Retry, TaskMQError, TaskState, current
from taskmq._app.inbox.connections import Connection, translate
from taskmq._app.inbox.schema import create_statements
from taskmq._app.inbox.table import InboxTable
from tests.system.simulation.application import FAN_OUT_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

ORDERS = ("acme/1", "acme/2", "bolt/1")
HELD_ORDER = "acme/held"
TASK_COUNT = 8
LOCK_TIMEOUT, TIMEOUT = 10.0, 400.0


class Inbox(ExitStack):
    """The table of one run, with its open connections."""

    def __init__(self, run: Run) -> None:
        super().__init__()
        self.run = run
        self.path = f"{self.enter_context(tempfile.TemporaryDirectory(prefix='inbox'))}/inbox.db"
        self.processes = {}
        """The process of each connection."""
        with closing(sqlite3.connect(self.path)) as connection:
            connection.executescript(";".join(["PRAGMA journal_mode=WAL", *create_statements("sqlite", "inbox")]))

    def add_to(self, app: App) -> None:
        run = self.run
        app._change_config({"inbox": "inbox"})
        app._open_inbox = lambda: InboxTable(_SimulatedConnection(self), app.config, self.path, is_in_store=False)

        @app.task(
            name="post",
            queue=FAN_OUT_QUEUE,
            partition=lambda order, **_: order.partition("/")[0],
            ordered_by=lambda order, **_: order,
            retry=Retry(max_attempts=20, backoff="fixed", base=0.5),
        )
        def post(order: str, position: int) -> None:
            task = run.read_record(current().task_id)
            if task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch:
                run.history.observe("posting", order, (position, task.id))

    def produce(self, app: App) -> None:
        """Send each task by a random route, and wait for the end."""
        history, random = self.run.history, Random(f"inbox {self.run.scenario.seed}")
        history.observe("inbox", "")
        for position in (0, "a bad value", 2):
            self._insert(HELD_ORDER, position, "")
        columns = {order: random.choice(("", order.partition("/")[0])) for order in ORDERS}
        for position in range(TASK_COUNT):
            for order in ORDERS:
                if random.random() < 0.6:
                    self._insert(order, position, columns[order])
                else:
                    _enqueue(app, order, position)
                time.sleep(random.choice((0, 0, 0.01, 1)))
        try:
            _enqueue(app, HELD_ORDER, 3)
        except TaskMQError as error:
            history.observe("held call", HELD_ORDER, str(error).partition(",")[0])
        deadline, last_tasks = history.now + TIMEOUT, {HELD_ORDER: 0, **dict.fromkeys(ORDERS, TASK_COUNT - 1)}
        while history.now < deadline and not all(
            any(item.value[0] == position for item in history.observed("posting", order))
            for order, position in last_tasks.items()
        ):
            time.sleep(1)

    def _insert(self, order: str, position: object, customer: str) -> None:
        statement = "INSERT INTO inbox (handler, arguments, customer, created_at) VALUES ('post', %s, %s, %s)"
        values = json.dumps([order, position]), customer, datetime.fromtimestamp(time.time(), UTC).isoformat()
        with closing(_SimulatedConnection(self)) as connection:
            persist("row", lambda: connection.query(statement, values))


def _enqueue(app: App, order: str, position: int) -> None:
    message = app.handlers["post"].message(order, position)
    persist("inbox call", lambda: app.enqueue_many([message]))


class _SimulatedConnection(Connection):
    """Waits for the file's lock in simulated time, and takes it from a process that was killed."""

    engine = "sqlite"

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox

    def query(self, statement, parameters=()):
        inbox, deadline = self._inbox, time.monotonic() + LOCK_TIMEOUT
        if self.driver_connection is None:
            self.driver_connection = sqlite3.connect(
                inbox.path, timeout=0, isolation_level=None, check_same_thread=False
            )
            self.driver_connection.execute("PRAGMA synchronous=off")
            inbox.callback(self.driver_connection.close)
            inbox.processes[self.driver_connection] = inbox.run.world.current.process
        while True:
            try:
                return self.driver_connection.execute(statement % (("?",) * len(parameters)), parameters).fetchall()
            except sqlite3.OperationalError as error:
                if time.monotonic() > deadline:
                    raise translate(error) from error
            for connection in [connection for connection, process in inbox.processes.items() if process.is_dead]:
                connection.close()
            time.sleep(0.01)

    @contextmanager
    def transaction(self):
        self.query("BEGIN IMMEDIATE")
        try:
            yield
            self.query("COMMIT")
        except BaseException:
            self.close()
            raise

    def close(self):
        connection, self.driver_connection = self.driver_connection, None
        if connection is not None:
            self._inbox.processes.pop(connection, None)
            connection.close()
