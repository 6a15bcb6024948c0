"""App: a store's URL, the handlers, and everything that can be asked of them from here."""

from __future__ import annotations

import dataclasses
import inspect
import logging
import threading
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from datetime import datetime
from types import MappingProxyType, TracebackType
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, Unpack, cast, overload
from uuid import UUID

from taskmq._async import twin
from taskmq._config.app_config import Config, ConfigSettings
from taskmq._config.sources import DEFAULT_URL, named
from taskmq._diagnostics.explain import why
from taskmq._handlers.hooks import Event, Hook, Hooks
from taskmq._handlers.propagation import Carrier, carried, with_headers
from taskmq._utils.durations import Duration
from taskmq._utils.fork_safety import renew_in_forks
from taskmq._utils.urls import sqlite_file
from taskmq._utils.validation import check_code, check_id, check_name, short
from taskmq._workflows.builder import Plan, decoder
from taskmq.control import DeadLetters, PartitionControl, QueueControl, TaskQuery, task_query
from taskmq.errors import ConfigError, InvalidArgument, TransportError
from taskmq.handle import Handle, find_task, typed_by
from taskmq.logs import sanitize_own_records
from taskmq.message import Message
from taskmq.options import PublishOptions, refuse_unknown
from taskmq.state import TaskInfo, TaskState
from taskmq.task import DEFAULT_QUEUE, AsyncTask, P, R, Ref, Task, TaskOptions, gives_coroutine, ref
from taskmq.transport import batching, idempotency
from taskmq.transport.base import Finding, Publish, Receipt, Store, Transactional
from taskmq.transport.reconnect import RESTART, until_back
from taskmq.transport.registry import open_store

if TYPE_CHECKING:
    from taskmq.policy.schedule import Cron, Definition, Interval
    from taskmq.schedules import Declaration, DeclareOptions, Schedule, ScheduleOptions
    from taskmq.worker.worker import Worker

H = TypeVar("H", bound=Hook)

log = logging.getLogger("taskmq.app")
sanitize_own_records()


class TaskDecorator(Protocol):
    """What ``app.task(…)`` with options returns."""

    @overload
    def __call__(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


class App:
    """One store and the handlers whose tasks go through it. Thread-safe.

    ``App()`` takes the URL from ``TASKMQ_URL``, else ``sqlite:///taskmq.db``; ``App(url, lease=…, queues=…)`` is short
    for ``App(Config(url=url, lease=…, queues=…))``. The store is opened at its first use. Usable as a context manager.

    Raises ConfigError, which names every fault.
    """

    def __init__(self, config: Config | str | None = None, /, **settings: Unpack[ConfigSettings]) -> None:
        self.config = _as_config(config, settings)
        self.hooks = Hooks()
        self._carriers: tuple[Carrier, ...] = ()
        self._handlers: dict[str, Task[..., Any]] = {}
        self._typed = typed_by(self._handlers)
        self._declared: dict[str, Declaration] = {}
        self._created_on_import: dict[str, str] = {}
        self._registered_by_schedule: set[Task[..., Any]] = set()
        """Handlers that ``cron`` or ``every`` registered with default options; ``task`` may still replace them."""
        self._store: Store | None = None
        self._closed = False
        renew_in_forks(self, App._make_lock)

    def _make_lock(self) -> None:
        self._lock = threading.Lock()
        self._opening = threading.Lock()  # apart: who closes the app waits for no store that does not answer

    def __repr__(self) -> str:
        return f"<App {self.config.safe_url}>"

    def __enter__(self) -> App:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    @property
    def store(self) -> Store:
        """The open store; ``Config.queues`` have seeded its queues.

        Raises ConfigError for a URL no store knows, TransportError if it cannot be opened or the app is closed.
        """
        return self._store or self._open()

    def close(self) -> None:
        """Close the store, if it is open; for good."""
        with self._lock:
            self._closed = True
            store, self._store = self._store, None
        if store is not None:
            store.close()

    # ── handlers ─────────────────────────────────────────────────────────────────────────────────────────────────────

    @property
    def handlers(self) -> Mapping[str, Task[..., Any]]:
        """The registered handlers by name, and by the names that they had before."""
        return MappingProxyType(self._handlers)

    @overload
    def task(self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def task(self, function: Callable[P, R], /) -> Task[P, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> TaskDecorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Register a function as a handler: ``@app.task`` or ``@app.task(queue=…, …)``, see ``TaskOptions``.

        Raises InvalidArgument for an option outside its range, ConfigError if another handler has this name.
        """
        if function is not None:
            return self._register(function, options)
        return lambda function: self._register(function, options)

    def ref(self, name: str, /, **options: Unpack[PublishOptions]) -> Ref:
        """A handler by name, for where its code is not at hand; any JSON-like arguments are accepted.

        Raises InvalidArgument.
        """
        return ref(self, name, options)

    def on(self, event: Event) -> Callable[[H], H]:
        """Call the decorated function at an event; what it raises is logged and changes nothing.

        It may be ``async def``: then it is awaited, on the worker's event loop if there is one. The hooks of an attempt
        and its handler share their context variables, and see those of no other task.

        ``worker_start`` and ``worker_stop`` get the Worker, ``before_enqueue`` the Message (of a workflow: that of its
        root alone), ``before_run`` the Context, ``after_run`` the Context and the Outcome, ``failed`` the Context and
        the exception of an attempt, ``dead`` the Context and the Outcome. Raises InvalidArgument for an unknown event.
        """

        def register(hook: H) -> H:
            self.hooks.add(event, hook)
            return hook

        return register

    def carry(self, carrier: Carrier) -> Carrier:
        """Surround each publish with what this function makes of its messages: a context manager of headers.

        These go with each message that has none of them, and are no part of what an idempotency key means::

            @app.carry
            @contextmanager
            def who(messages):
                yield {"user": session.user}
        """
        self._carriers = (*self._carriers, carrier)
        return carrier

    # ── schedules ────────────────────────────────────────────────────────────────────────────────────────────────────

    def cron(self, expression: str, /, *, tz: str = "UTC", **options: Unpack[DeclareOptions]) -> TaskDecorator:
        """Run the decorated handler when this cron expression fires in this time zone: ``@app.cron("0 3 * * *")``.

        The schedule runs while a live worker's code declares it. ``args`` and ``kwargs`` are passed to the handler;
        see ``DeclareOptions`` and model.md §12. ``@app.task`` may go above or below. Raises InvalidArgument.
        """
        from taskmq.schedules import cron_trigger  # who has no schedules never pays for them

        return self._declare(cron_trigger(expression, tz), options)

    def every(self, interval: Duration, /, **options: Unpack[DeclareOptions]) -> TaskDecorator:
        """Run the decorated handler every so often, from 1 second to 365 days: ``@app.every("5m")``; see ``cron``."""
        from taskmq.schedules import interval_trigger

        return self._declare(interval_trigger(interval), options)

    @overload
    def schedule(self, name: str, /) -> Schedule: ...
    @overload
    def schedule(
        self, name: str, message: Message, /, *, cron: str, tz: str = "UTC", **options: Unpack[ScheduleOptions]
    ) -> Schedule: ...
    @overload
    def schedule(
        self, name: str, message: Message, /, *, every: Duration, **options: Unpack[ScheduleOptions]
    ) -> Schedule: ...
    @overload
    def schedule(
        self, name: str, message: Message, /, *, at: datetime, **options: Unpack[ScheduleOptions]
    ) -> Schedule: ...
    def schedule(self, name: str, message: Message | None = None, /, **options: Any) -> Schedule:
        """A schedule by its name, to steer it; with a message and ``cron``, ``every`` or ``at``: make it.

        What is made so stays in the store until it is deleted. The same call again changes nothing, other content is a
        new version. Raises InvalidArgument and TransportError.
        """
        from taskmq.policy.schedule import Once
        from taskmq.schedules import Schedule, make_definition, put, take_trigger

        check_name("schedule", name)
        if message is not None or options:
            trigger = take_trigger(options)
            definition = make_definition(self._of_a_tick(message), trigger, options)
            put(self.store, name, definition)
            if not isinstance(trigger, Once) and _is_importing():
                self._created_on_import[name] = definition.digest()
        return Schedule(self, name)

    @property
    def created_on_import(self) -> Mapping[str, str]:
        """Return the digests of the recurring schedules that ``schedule`` created during an import, by name."""
        return MappingProxyType(self._created_on_import)

    @property
    def declared(self) -> Mapping[str, Callable[[], Definition]]:
        """The schedules that ``cron`` and ``every`` declare: name → what makes its definition."""
        return MappingProxyType(self._declared)

    def _declare(self, trigger: Cron | Interval, options: DeclareOptions) -> TaskDecorator:
        from taskmq.schedules import Declaration, check_declare_options

        check_declare_options(options)

        def declare(function: Any) -> Any:
            task = self._as_task(function)
            if not isinstance(task, Task):
                function = task = self._register(function, _wrapped_options(function))
                self._registered_by_schedule.add(task)
            self._add_declaration(Declaration(task, trigger, options))
            return function

        return cast(TaskDecorator, declare)

    def _as_task(self, value: Any) -> Any:
        """Return the handler for a framework's task object, and any other value unchanged. Subclasses override this."""
        return value

    def _add_declaration(self, declaration: Declaration) -> None:
        if declaration.name in self._declared:
            raise ConfigError(f"two schedules are named {declaration.name!r}: give one of them another name, name=…")
        self._declared[declaration.name] = declaration

    def _replace_scheduled(
        self, old: Task[..., Any], function: Callable[..., Any], options: TaskOptions
    ) -> Task[..., Any]:
        """Apply an ``@app.task`` that is written above ``@app.cron`` or ``@app.every``.

        ``function`` is ``old``, which the schedule's decorator registered, or another decorator's wrapper around it.
        """
        self._registered_by_schedule.remove(old)
        with self._lock:
            for name in (old.name, *old.aliases):
                del self._handlers[name]
        if "name" not in options and not isinstance(aliases := options.get("aliases", ()), str):
            # Earlier releases enqueued tasks of such a handler under this name.
            earlier = {f"taskmq.task.{old.__name__}"} - self._handlers.keys()
            options = {**options, "name": old.name, "aliases": [*aliases, *old.aliases, *earlier]}
        task = self._register(old.function if function is old else function, options)
        for name in [name for name, declaration in self._declared.items() if declaration.task is old]:
            self._add_declaration(dataclasses.replace(self._declared.pop(name), task=task))
        return task

    def _of_a_tick(self, message: Any) -> Any:
        """A schedule's message without its handler's own key, for each tick is a task."""
        task = self._handlers.get(message.handler) if isinstance(message, Message) else None
        return message if task is None else task.keyless(message)

    # ── publishing ───────────────────────────────────────────────────────────────────────────────────────────────────

    def enqueue_many(self, messages: Iterable[Message], *, connection: Any = None) -> list[Handle[Any]]:
        """Publish messages (``send.message(…)``), in order, and return a handle for each.

        Up to 1,000 are stored all or none. More are sent in chunks of 1,000, each of them all or none: if one fails,
        the chunks before it are stored and the error is raised. On Redis a chunk also ends at 4 MiB of arguments,
        and through a server at about 6 MiB.

        ``connection``: publish in the open transaction of this connection to the store's own database (a driver's or
        SQLAlchemy's), without committing it. The tasks exist if and only if it commits.

        Raises InvalidArgument for what is not a Message, IdempotencyConflict, QueueFull and TransportError.
        """
        batch = list(messages)
        for message in batch:
            if not isinstance(message, Message):
                raise InvalidArgument(f"{short(message)} is not a message: give what task.message(…) returns")
        if self.hooks.before_enqueue:
            for message in batch:
                self.hooks.fire("before_enqueue", message)
        if not self._carriers:
            return self._in_chunks(batch, connection)
        with carried(self._carriers, batch) as headers:
            return self._in_chunks([with_headers(message, headers) for message in batch], connection)

    def _in_chunks(self, batch: list[Message], connection: Any) -> list[Handle[Any]]:
        if len(batch) == 1:
            return self._publish(batch, connection)
        handles: list[Handle[Any]] = []
        for chunk in batching.batches(self._patient_store, batch) if batch else ():
            handles += self._publish(chunk, connection)
        return handles

    def _publish(self, messages: Sequence[Message], connection: Any) -> list[Handle[Any]]:
        store = self._patient_store

        def send(messages: Sequence[Message]) -> list[Receipt]:
            params = Publish(messages=messages)
            if connection is None:
                return store.publish(params)
            if isinstance(store, Transactional):
                return store.publish_within(params, connection)
            raise InvalidArgument(
                f"connection is for stores in a SQL database; {store.name} has no transactions of yours"
            )

        published, typed = zip(messages, idempotency.publish(store, messages, send)), self._typed  # noqa: B905  # strict is slow
        return [Handle(store, receipt.id, message.queue, receipt.duplicate, typed) for message, receipt in published]

    def start(self, value: R, /, *also: object, **options: Unpack[PublishOptions]) -> Handle[R]:
        """Start the workflow that makes this value: a step, or a list, tuple or dict with steps in it, or empty.

        Everything that ``value`` and ``also`` need runs as soon as it can; the handle gives the value. It ends when
        nothing can run any more, FAILED if a step of the value has not succeeded. ``options``: queue and priority of
        the workflow itself (default: those of the value's first step), ``key``, ``deadline``, ``retention``, ``tags``,
        ``headers``, ``connection``.

        Up to 1,000 steps are stored all or none; of more, the same call with its ``key`` completes what was broken off.
        The hook ``before_enqueue`` gets the message of the workflow itself, not those of its steps.
        Raises what ``enqueue_many`` raises, and ConfigError where a worker is too old for it.
        """
        queues = {task.queue for task in self.handlers.values()} or {DEFAULT_QUEUE}
        plan = Plan(value, also, DEFAULT_QUEUE if DEFAULT_QUEUE in queues else min(queues))
        receipt, queue = plan.start(self._patient_store, options, self.hooks, self._carriers)
        decode = decoder(value)
        return Handle(
            self.store, receipt.id, queue, duplicate=receipt.duplicate, typed=lambda info: decode(info.result)
        )

    # ── looking and operating ────────────────────────────────────────────────────────────────────────────────────────

    def handle(self, task_id: str | UUID, /) -> Handle[Any]:
        """The handle of a task whose id was kept, in a database or a URL; the store is asked when the handle is.

        Its result has the type of the handler's return annotation: ``sent: Handle[str] = app.handle(order.task_id)``.
        Raises InvalidArgument for what is no id.
        """
        return Handle(self._open_store, check_id(task_id), None, duplicate=False, typed=self._typed)

    def get(self, task_id: str | UUID) -> TaskInfo:
        """The task of this id as it stands; raises TaskNotFound, InvalidArgument, TransportError."""
        return find_task(self.store, task_id)

    def tasks(
        self,
        *,
        queue: str | None = None,
        state: TaskState | str | Iterable[TaskState | str] = (),
        handler: str | None = None,
        partition: str | None = None,
        tag: str | None = None,
    ) -> TaskQuery:
        """The tasks for which every given condition holds, newest first; raises InvalidArgument."""
        return task_query(self._open_store, queue=queue, state=state, handler=handler, partition=partition, tag=tag)

    def queue(self, name: str) -> QueueControl:
        """One queue: pause, resume, stats, configure; raises InvalidArgument for a name that is none."""
        return QueueControl(self._open_store, check_name("queue", name))

    def partition(self, queue: str, code: str) -> PartitionControl:
        """One partition: info, pause, resume, release, skip_head, purge; raises InvalidArgument for a wrong code."""
        return PartitionControl(self._open_store, check_name("queue", queue), check_code(code))

    def why(self, task_id: str | UUID) -> str:
        """Why the task does not run now, in words: what it waits for, who has it, how it ended; raises TaskNotFound."""
        return why(self.store, find_task(self.store, task_id))

    def doctor(self, *, write: bool = True) -> list[Finding]:
        """What is wrong with the store, its workers and this app's settings, errors first; empty: nothing was found.

        A store that cannot be opened is a finding, not an error. ``write=False`` only reads.
        """
        from taskmq._diagnostics.doctor import examine  # for operators: who only publishes never pays for it

        return examine(self, write)

    def dead_letters(self, queue: str) -> DeadLetters:
        """The tasks of a queue that ended FAILED: list, replay, purge; raises InvalidArgument."""
        return DeadLetters(self._open_store, check_name("queue", queue))

    # ── working ──────────────────────────────────────────────────────────────────────────────────────────────────────

    def worker(self, **options: Any) -> Worker:
        """A worker in this process, to be used as a context manager; for the options see ``Worker``."""
        from taskmq.worker.worker import Worker  # who only publishes never pays for it

        refuse_unknown("worker option", options, list(inspect.signature(Worker).parameters)[1:])
        return Worker(self, **options)

    def run_worker(self, **options: Any) -> int:
        """Run a worker in this process until a signal tells it to stop; returns the exit code, see ``Worker.run``."""
        return self.worker(**options).run()

    # ── inside ───────────────────────────────────────────────────────────────────────────────────────────────────────

    def _open_store(self) -> Store:
        return self.store

    @property
    def _patient_store(self) -> Store:
        """The store for a publish, which waits for a server that restarts, also if it is the first."""
        return self._store or until_back(self._open, RESTART)

    def _open(self) -> Store:
        with self._opening:
            if self._closed:
                raise TransportError("this app is closed: make another one")
            if self._store is not None:
                return self._store
            _tell_file(self.config.url)
            store = open_store(self.config.url, namespace=self.config.namespace, credentials=self.config.credentials)
            try:
                store.configure_queues(self.config.queues)
                with self._lock:
                    if self._closed:
                        raise TransportError("this app was closed while its store was opened")
                    self._store = store
            except BaseException:
                store.close()
                raise
            return store

    def _register(self, function: Callable[..., Any], options: TaskOptions) -> Task[..., Any]:
        if not callable(function):
            raise InvalidArgument(f"app.task takes a function, not {short(function)}; a name is given as name=…")
        if self._registered_by_schedule:
            inner = inspect.unwrap(function, stop=lambda one: isinstance(one, Task))
            if isinstance(inner, Task) and inner in self._registered_by_schedule:
                return self._replace_scheduled(inner, function, options)
        kind = AsyncTask if gives_coroutine(function) else Task
        task: Task[..., Any] = kind(self, function, options)
        names = (task.name, *task.aliases)
        with self._lock:
            taken = next((name for name in names if name in self._handlers), None)
            if taken is None:
                self._handlers.update(dict.fromkeys(names, task))
        if taken is not None:
            raise ConfigError(
                f"two handlers are named {taken!r}, {_place(self._handlers[taken].function)} and {_place(function)}: "
                "give one of them another name, @app.task(name=…)"
            )
        return task

    # ── for coroutines ───────────────────────────────────────────────────────────────────────────────────────────────

    aenqueue_many = twin(enqueue_many)
    astart = twin(start)
    aschedule = twin(schedule)
    aget = twin(get)
    awhy = twin(why)
    adoctor = twin(doctor)
    aclose = twin(close)


def _wrapped_options(function: Any) -> TaskOptions:
    """Return the options of the handler that another decorator has wrapped in ``function``, without its names."""
    inner = inspect.unwrap(function, stop=lambda one: isinstance(one, Task))
    options = inner._task_options if isinstance(inner, Task) else {}
    return cast(TaskOptions, {name: value for name, value in options.items() if name not in ("name", "aliases")})


def _as_config(config: Config | str | None, settings: ConfigSettings) -> Config:
    refuse_unknown("setting", settings, ConfigSettings.__annotations__, ConfigError)
    if isinstance(config, Config):
        if settings:
            raise ConfigError(f"settings are given twice, as a Config and by name ({', '.join(settings)})")
        return config
    if config is not None:
        if "url" in settings:
            raise ConfigError("the url is given twice")
        settings = {"url": config, **settings}
    return Config(**settings)


def _tell_file(url: str) -> None:
    """Say which file a relative URL means; loudly where no store was named and it is new: the URL may be forgotten."""
    file = sqlite_file(url)
    if url == DEFAULT_URL and named("url") is None:
        level = logging.INFO if file is not None and file.exists() else logging.WARNING
        log.log(level, "no store is named, by TASKMQ_URL or otherwise: tasks are in %s", file)
    elif file is not None and str(file) not in url:
        log.info("tasks are in %s", file)


def _is_importing() -> bool:
    """Return whether the caller runs as part of a module's top-level code, other than that of the main script."""
    frame = inspect.currentframe()
    while frame is not None:
        names = frame.f_globals  # code that runs through exec() has no __spec__
        if frame.f_code.co_name == "<module>" and names.get("__spec__") and names.get("__name__") != "__main__":
            return True
        frame = frame.f_back
    return False


def _place(function: Callable[..., Any]) -> str:
    return f"{function.__module__}.{getattr(function, '__qualname__', type(function).__qualname__)}"
