"""The stores that scenarios run on, with their clocks."""

import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import cached_property
from pathlib import Path
from typing import Any

from sqlalchemy import Engine, NullPool, create_engine

from taskmq import App, TaskState
from taskmq.testing.clock import FakeClock
from tests.stores.factories import STORES
from tests.support.mariadb_server import mariadb_server
from tests.support.rabbitmq_server import rabbitmq_server
from tests.support.sql_servers import postgres_server
from tests.unit.server.kit import Running, running

UNFINISHED = [state for state in TaskState if not state.terminal]


class Backend:
    """A store with a fake clock. Each app opens its own connections to it."""

    has_fake_clock = keeps_records = keeps_checkpoints = True
    stall_time = 120.0
    """The seconds without a claim after which the remaining tasks count as blocked."""
    schedule_wait = 0.5
    """The seconds until a schedule's tick, which must still be in the future when the schedule is stored."""

    def __init__(self, name: str, folder: Path, stack: ExitStack) -> None:
        self.name = name
        self.folder = folder
        self.stack = stack
        self.clock = FakeClock(time.time_ns() // 1_000_000_000 * 1_000_000)

    @contextmanager
    def open_app(self, **settings: Any) -> Iterator[App]:
        with App("memory://", **settings) as app:
            if self.name == "memory":
                app._store = self._memory_store
                try:
                    yield app
                finally:
                    app._store = None  # closing the store would lose its tasks
            else:
                app._store = STORES[self.name](self.clock, self.folder)
                yield app

    @cached_property
    def _memory_store(self) -> Any:
        return self.stack.enter_context(closing(STORES["memory"](self.clock, self.folder)))

    @cached_property
    def engine(self) -> Engine:
        """The application's database, which is also the store's if that is a SQL store."""
        if self.name == "postgresql":
            url = postgres_server().url(postgres_server().place(str(self.folder))).replace(":", "+psycopg:", 1)
        elif self.name == "mariadb":
            url = mariadb_server().url(mariadb_server().place(str(self.folder))).replace(":", "+pymysql:", 1)
        else:
            url = f"sqlite:///{self.folder}/q.db"
        return create_engine(url, poolclass=NullPool)

    def now(self) -> float:
        return self.clock.now() / 1e6

    def advance(self, seconds: float) -> None:
        self.clock.advance(seconds)

    def idle(self, seconds: float) -> float:
        """Let at most this much time pass while no task can start, and return how much has passed."""
        self.advance(seconds)
        return seconds

    def is_finished(self, app: App, queue: str, names: set[str], completed: set[str]) -> bool:
        """Return whether the tasks with these names have finished. The handler has returned for ``completed``."""
        return not any(True for _ in app.tasks(state=UNFINISHED))


class RealTimeBackend(Backend):
    """A store that keeps the time in another process or thread."""

    has_fake_clock = False
    stall_time = 20.0
    schedule_wait = 5.0

    def now(self) -> float:
        return time.time()

    def advance(self, seconds: float) -> None:
        time.sleep(seconds)

    def idle(self, seconds: float) -> float:
        return super().idle(0.1)


class ServerBackend(RealTimeBackend):
    @cached_property
    def _server(self) -> Running:
        return self.stack.enter_context(running(self.folder))

    def open_app(self, **settings: Any) -> App:
        return App(self._server.url, credentials=self._server.credentials(), **settings)


class RabbitBackend(RealTimeBackend):
    keeps_checkpoints = False

    @property
    def keeps_records(self) -> bool:
        return self.name == "rabbitmq-state"

    def open_app(self, **settings: Any) -> App:
        options = {"state": f"sqlite:///{self.folder}/state.db"} if self.keeps_records else {}
        return App(rabbitmq_server().url(**options), namespace=self.folder.name, **settings)

    def is_finished(self, app: App, queue: str, names: set[str], completed: set[str]) -> bool:
        """Look for finished tasks, because a broker cannot list waiting ones.

        Without a state database, a task that expires leaves no record, and its scenario ends after ``stall_time``.
        """
        if self.keeps_records:
            records = [task for task in app.tasks(queue=queue) if task.state.terminal]
            return names <= {task.args[0]["name"] for task in records}
        failed = {task.args[0]["name"] for task in app.dead_letters(queue).list()}
        return names <= failed | (completed - {"slow"})  # the task of Timeout returns, but does not succeed


@contextmanager
def open_backend(name: str, folder: Path) -> Iterator[Backend]:
    kind = {"server": ServerBackend, "rabbitmq": RabbitBackend, "rabbitmq-state": RabbitBackend}.get(name, Backend)
    with ExitStack() as stack:
        yield kind(name, folder, stack)
