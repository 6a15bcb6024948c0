"""The routes by which a task can arrive. Each registers the handler ``work`` and sends its tasks as its users would.

The tasks are in the queue ``WORK``, which no worker serves until a rule asks for it.
"""

import asyncio
import csv
import sys
import uuid
from contextlib import ExitStack, closing
from datetime import UTC, datetime
from importlib import import_module
from types import ModuleType

import pytest
from celery import Celery, _state
from click.testing import CliRunner
from sqlalchemy import NullPool, create_engine

import taskmq.celery
from taskmq import App, TaskMQError, current
from taskmq._worker.services import inbox
from taskmq.celery.worker import load
from taskmq.cli.main import cli
from tests.stores.factories import URLS
from tests.support.inbox import ENGINES, Sender
from tests.support.waiting import until
from tests.unit.server.kit import running

WORK, ENTRY = "work", "entry"
KEYS = ["k" * 43 + "="]
_DRIVERS = {"postgresql": "+psycopg:", "mariadb": "+pymysql:", "sqlite": ":"}


class Site(ExitStack):
    """An empty store with an inbox, and the app of its workers. Redis has its inbox in SQLite."""

    def __init__(self, store, folder):
        super().__init__()
        self.store, self.folder = store, folder
        self.patch = self.enter_context(pytest.MonkeyPatch.context())
        self.patch.setattr(inbox, "REJECTION_DELAY", 0.0)
        self.module = ModuleType(f"shop_{uuid.uuid4().hex}")
        self.patch.setitem(sys.modules, self.module.__name__, self.module)
        self.sender = self.enter_context(closing(Sender(store if store in ENGINES else "sqlite", folder)))
        self.url = self.sender.url if store in ENGINES else URLS[store](folder)
        if store == "sqlite":
            self.url += "?synchronous=off"
        self.inbox = {"inbox": self.sender.name, "inbox_url": self.url if store in ENGINES else self.sender.url}
        self.app = self.open_app()

    def open_app(self, url=None, **settings):
        return self.enter_context(App(url or self.url, **{"encryption_keys": KEYS, **self.inbox, **settings}))

    def run(self, queue, condition=lambda: True):
        """Run a worker of one queue until it has nothing to do, and the condition holds."""
        with self.app.worker(queues=[queue], concurrency=1) as worker:
            until(condition)
            assert worker.drain(60)

    def records(self):
        """Return the tasks that the routes have sent."""
        return [task for task in self.app.tasks(queue=WORK) if task.handler != "taskmq.workflow"]


class Route:
    """One way to send a task. ``send`` raises what the user's call raises."""

    needs_sql = False
    shares_store = True
    """Whether the route can send tasks of a handler that other routes use too."""

    def __init__(self, site):
        self.site = site

    def declare(self, function, options):
        self.use(self.site.app.task(name="work", queue=WORK, **options)(function))

    def use(self, task):
        self.task = task

    def send(self, arguments, **options):
        """Send a task. ``options`` are those that a sender without the handler's code is told to pass."""
        raise NotImplementedError

    def deliver(self):
        """Wait until what was sent has become tasks."""


class Call(Route):
    """`enqueue`"""

    def send(self, arguments, **options):
        self.task.enqueue(**arguments)


class AsyncCall(Route):
    """`aenqueue`"""

    def send(self, arguments, **options):
        async def send_in_a_group():
            await asyncio.gather(self.task.aenqueue(**arguments), self.site.app.ref("other", queue="other").aenqueue())

        asyncio.run(send_in_a_group())


class Transaction(Route):
    """`connection=`"""

    needs_sql = True

    def send(self, arguments, **options):
        url = self.site.sender.url.replace(":", _DRIVERS[self.site.store], 1)
        with create_engine(url, poolclass=NullPool).begin() as connection:
            self.site.app.enqueue_many([self.task.message(**arguments)], connection=connection)


class Step(Route):
    """A step"""

    def send(self, arguments, **options):
        self.site.app.start(self.task.step(**arguments), queue=ENTRY)


class _FromHandler:
    """Sends each task from another task, whose error stands for that of the call."""

    def use(self, task):
        self.task, self._arguments, self._errors = task, [], []

        @self.site.app.task(name=type(self).__name__, queue=ENTRY)
        def send_task(number):
            try:
                return self.send_inside(self._arguments[number])
            except TaskMQError as error:
                self._errors.append(error)
                return None

        self._sender = send_task

    def send(self, arguments, **options):
        self._arguments.append(arguments)
        self._sender.enqueue(len(self._arguments) - 1)
        with pytest.MonkeyPatch.context() as patch:  # the call itself must take care of earlier rows
            patch.setattr(inbox.InboxThread, "_convert_batch", lambda _: False)
            self.site.run(ENTRY)
        if self._errors:
            raise self._errors.pop()


class ReturnedStep(_FromHandler, Route):
    """A returned step"""

    def send_inside(self, arguments):
        return self.task.step(**arguments)


class Child(_FromHandler, Route):
    """A child"""

    def send_inside(self, arguments):
        current().spawn("child", self.task.message(**arguments))


class CallInHandler(_FromHandler, Route):
    """`enqueue` in a handler"""

    def send_inside(self, arguments):
        self.task.enqueue(**arguments)


class Schedule(Route):
    """A schedule"""

    def send(self, arguments, **options):
        count = len(self.site.records())
        self.site.app.schedule(uuid.uuid4().hex, self.task.message(**arguments), at=datetime.now(UTC))
        self.site.run(ENTRY, lambda: len(self.site.records()) > count)


class Name(Route):
    """By name"""

    def send(self, arguments, **options):
        self.site.open_app().ref("work", queue=WORK, **options).enqueue(**_as_json(arguments))


class Http(Route):
    """HTTP"""

    shares_store = False

    def declare(self, function, options):
        site = self.site
        self._server = site.enter_context(running(site.folder))
        self._server.http.post("/v1/queues", json={"name": WORK}).raise_for_status()
        site.inbox = {}
        site.app = site.open_app(self._server.url, credentials=self._server.credentials())
        super().declare(function, options)

    def send(self, arguments, **options):
        self._server.submit(uuid.uuid4().hex, queue=WORK, handler="work", kwargs=_as_json(arguments))


class Row(Route):
    """An inbox row"""

    def send(self, arguments, **options):
        self.site.sender.insert("work", _as_json(arguments))

    def deliver(self):
        self.site.run(ENTRY)


class File(Route):
    """A file"""

    def send(self, arguments, **options):
        site, path = self.site, self.site.folder / f"{uuid.uuid4().hex}.csv"
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([arguments, arguments.values()])
        site.module.app = app = site.open_app()  # the command closes its app
        app.task(**self.task._task_options)(self.task.function)
        result = CliRunner().invoke(
            cli, ["enqueue", "work", "--app", f"{site.module.__name__}:app", "--from", str(path)]
        )
        if result.exit_code:
            raise TaskMQError(result.output)


class Django(Route):
    """Django's `@task`"""

    shares_store = False

    def declare(self, function, options):
        site, framework = self.site, import_module("django.tasks")
        settings = {"url": site.url, "encryption_keys": KEYS, **site.inbox}
        backend = {"BACKEND": "taskmq.django.TaskmqBackend", "QUEUES": [WORK], "OPTIONS": settings}
        site.enter_context(import_module("django.test").override_settings(TASKS={"default": backend}))
        site.app = site.enter_context(framework.task_backends["default"].app)
        function.__module__, function.__qualname__ = site.module.__name__, "work"
        site.module.work = self.task = import_module("django.tasks").task(queue_name=WORK, **options)(function)

    def send(self, arguments, **options):
        with import_module("django.db.transaction").atomic():
            self.task.enqueue(**arguments)


class CeleryTask(Route):
    """Celery's `@task`"""

    shares_store = False

    def declare(self, function, options):
        site = self.site
        site.patch.setenv("TASKMQ_URL", site.url)
        site.patch.setenv("TASKMQ_ENCRYPTION_KEYS", KEYS[0])
        site.patch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
        site.patch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))  # apps share their tasks
        celery_app = site.enter_context(Celery("shop", broker="taskmq://"))
        celery_app.conf.update(
            worker_pool="threads",
            task_default_queue=WORK,
            **{f"taskmq_{name}": value for name, value in site.inbox.items()},
        )

        self.task = celery_app.task(name="work", shared=False, **options)(function)
        site.app = load(celery_app)
        site.callback(taskmq.celery.app_for(celery_app).close)

    def send(self, arguments, **options):
        self.task.delay(**arguments)


def _as_json(arguments):
    return {name: value if isinstance(value, int) else str(value) for name, value in arguments.items()}


ROUTES = Route.__subclasses__()
