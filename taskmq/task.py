"""Handlers as callers see them: a Task can be called here and now, or enqueued; a Ref knows only the handler's name."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Collection, Coroutine, Iterable, Mapping
from functools import cached_property
from pathlib import Path
from types import CodeType
from typing import Any, Generic, Literal, ParamSpec, Protocol, TypedDict, TypeVar, Unpack, cast, get_args

from msgspec.structs import replace

from taskmq._async import beside
from taskmq._config.app_config import Config
from taskmq._handlers.computed_options import DERIVED, Derived
from taskmq._handlers.signature import Signature
from taskmq._utils import envelope
from taskmq._utils.durations import Duration
from taskmq._utils.envelope import Envelope
from taskmq._utils.ids import new_id
from taskmq._utils.validation import check_name, short
from taskmq._workflows.builder import Call, Step, refuse_steps
from taskmq.errors import InvalidArgument, PayloadTooLarge
from taskmq.handle import Handle
from taskmq.message import Message
from taskmq.options import Fields, PublishOptions, check_options, check_timeout, refuse_unknown
from taskmq.policy.retry import Retry
from taskmq.queue import Limit, Partition

P = ParamSpec("P")
R = TypeVar("R")

Pool = Literal["threads", "solo", "asyncio", "processes"]

DEFAULT_QUEUE = "default"


class TaskOptions(TypedDict, total=False):
    """What ``@app.task`` takes.

    ``name``       the handler's name in the store; default: module.function
    ``aliases``    names that it had before: tasks that were published under them are its, too
    ``queue``      default ``"default"`` · ``priority`` 0 to 9, default 0
    ``retry``      when a failed attempt is tried again; default ``Retry()``
    ``timeout``    bound of one attempt, at most 7 days
    ``expires``    a task not started so long after its publish never runs
    ``retention``  keep record and result so long after the end, 0 to 365 days
    ``limit``      a bound of all tasks with one key: a Limit, or a function that makes it of the arguments,
                   ``limit=lambda account, **_: Limit(account, 1)``
    ``partition``  ``"!x"`` is ordered, ``"x"`` parallel; or a Partition; or a function that makes either
    ``key``        idempotency key, or a function that makes it; with ``key_ttl`` or ``key_until`` as ``using`` takes
                   them; without effect on steps of a workflow and ticks of a schedule, each of which is a task
    ``pool``       the kind of worker pool it needs: ``"threads"``, ``"solo"``, ``"asyncio"`` or ``"processes"``;
                   another worker warns at its start
    """

    name: str
    aliases: Collection[str]
    queue: str
    priority: int
    retry: Retry
    timeout: Duration
    expires: Duration
    retention: Duration
    limit: Limit | Callable[..., Limit | None]
    partition: str | Partition | Callable[..., str | Partition | None]
    key: str | Callable[..., str | None]
    key_ttl: Duration
    key_until: Literal["retention", "finished"]
    pool: Pool


_PUBLISHED = ("priority", "expires", "retention", "limit", "partition", "key", "key_ttl", "key_until")
"""Options of a handler that are those of its tasks."""
_OF_KEYS = ("key", "key_ttl", "key_until")


class Publisher(Protocol):
    """What a task needs of the app."""

    @property
    def config(self) -> Config:
        """The app's settings."""
        ...

    def enqueue_many(self, messages: Iterable[Message], *, connection: Any = None) -> list[Handle[Any]]:
        """Publish messages, in this connection's transaction if one is given; a handle for each, in order."""
        ...


class BoundTask(Generic[P, R]):
    """A handler's name with the options that its tasks are published with: all that is needed to enqueue one."""

    def __init__(
        self,
        app: Publisher,
        name: str,
        signature: Callable[[], Signature],
        base: Mapping[str, Any],
        options: PublishOptions,
        derived: Mapping[str, Derived] = {},
    ) -> None:
        self._app = app
        self._get_signature = signature
        self._base = base
        self._options = options
        given = check_options(options, keyed="key" in base or "key" in derived)
        self._fields = given.over(base)
        self._derived = {name: option for name, option in derived.items() if name not in given.message}
        self._is_bare = not self._derived and not self._fields.envelope and "after" not in options
        self._blank = Message(id="", handler=name, body=b"", **self._fields.message)
        self.name = name

    @property
    def queue(self) -> str:
        """The queue its tasks go to."""
        return str(self._fields.message["queue"])

    @property
    def priority(self) -> int:
        """The priority its tasks get."""
        return int(self._fields.message.get("priority", 0))

    def using(self, **options: Unpack[PublishOptions]) -> BoundTask[P, R]:
        """The same with these options, see ``PublishOptions``; raises InvalidArgument for what is outside its range."""
        merged: PublishOptions = {**self._options, **options}
        return BoundTask(self._app, self.name, self._get_signature, self._base, merged, self._derived)

    def message(self, *args: P.args, **kwargs: P.kwargs) -> Message:
        """A task for these arguments that is not published yet; give it to ``app.enqueue_many``.

        Raises InvalidArgument if the arguments do not fit the handler, PayloadTooLarge if they are too large.
        """
        signature = self._get_signature()
        if self._is_bare and not kwargs and (body := signature.body(args)):
            self._check_size(len(body))
            return replace(self._blank, id=new_id(), body=body)
        if "after" in self._options:
            raise InvalidArgument(f"after is for steps: {self.name}.using(after=…).step(…), and app.start")
        try:
            wire_args, wire_kwargs = signature.encode(args, kwargs)
        except InvalidArgument:
            refuse_steps(self.name, args, kwargs)
            raise
        body = envelope.encode(Envelope(args=wire_args, kwargs=wire_kwargs, **self._fields.envelope))
        derived: dict[str, Any] = {}
        if self._derived:
            arguments = signature.by_name(wire_args, wire_kwargs)
            derived = {name: option.make(arguments) for name, option in self._derived.items()}
        self._check_size(len(body))
        return replace(self._blank, id=new_id(), body=body, **derived)

    def _make_step(self, call: Call) -> None:
        """Give a step the options that the handler makes of what is known of its arguments, and no key."""
        fields = {name: value for name, value in call.fields.message.items() if name not in _OF_KEYS}
        if self._derived:
            arguments = self._get_signature().by_name(call.args, call.kwargs, {gap.path[0] for gap in call.gaps})
            fields |= {name: option.make(arguments) for name, option in self._derived.items() if name != "key"}
        call.fields = Fields(fields, call.fields.envelope)

    @property
    def _keyed(self) -> bool:
        """Whether the handler gives its tasks keys."""
        return "key" in self._derived or "key" in self._base

    def keyless(self, message: Message) -> Message:
        """The message without the key that this handler gives its tasks, where it does."""
        return replace(message, key=None) if self._keyed else message

    def _check_size(self, size: int) -> None:
        limit = self._app.config.max_payload
        if size > limit:
            raise PayloadTooLarge(
                f"the arguments of {self.name} are {size:,} bytes; {limit:,} are allowed (max_payload): "
                "store the data elsewhere and send its address",
                size=size,
                limit=limit,
            )

    def enqueue(self, /, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """Publish a task for these arguments and return its handle; when it returns, the task is in the store.

        Raises what ``message`` raises, IdempotencyConflict, QueueFull and TransportError.
        """
        return self._app.enqueue_many([self.message(*args, **kwargs)], connection=self._options.get("connection"))[0]

    def step(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """A step of a workflow, which stands for what the handler will return: give it to others, and to ``app.start``.

        Arguments may be steps, also in lists, tuples and dicts; it runs when all of them have succeeded. Raises what
        ``message`` raises.
        """
        call = Call.of(self.name, self._get_signature(), self._fields, self._options, args, kwargs)
        self._check_size(len(call.args) + len(call.kwargs))
        if self._derived or self._keyed:
            self._make_step(call)
        return cast(R, Step(call))

    async def aenqueue(self, *args: P.args, **kwargs: P.kwargs) -> Handle[R]:
        """``enqueue`` for coroutines; the store is used in a thread."""
        connection = self._options.get("connection")

        def publish(own: Any) -> Handle[R]:
            return (self if own is connection else self.using(connection=own)).enqueue(*args, **kwargs)

        return await beside(publish, connection)


Ref = BoundTask[..., Any]
"""A handler by name, where its code is not at hand: any JSON-like arguments are accepted."""


def ref(app: Publisher, name: str, options: PublishOptions) -> Ref:
    """The handler of this name; raises InvalidArgument for names and options outside the allowed."""
    open_signature = Signature(check_name("handler", name), None)
    return BoundTask(app, name, lambda: open_signature, {"queue": DEFAULT_QUEUE}, options)


class Task(BoundTask[P, R]):
    """A registered handler. Calling it runs the function here and now; ``enqueue`` publishes a task for a worker.

    ``function``          what ``@app.task`` was put on · ``aliases`` the names that it had before
    ``retry``             the retry policy · ``timeout`` microseconds of one attempt, or None · ``pool`` or None
    ``is_coroutine``      calling it gives a coroutine and does nothing else
    ``can_be_cancelled``  it is an ``async def``, under whatever decorators: it can be stopped at an ``await``
    """

    is_coroutine = False

    def __init__(self, app: Publisher, function: Callable[P, Any], options: TaskOptions) -> None:
        refuse_unknown("option", options, TaskOptions.__annotations__)
        name = check_name("handler", options["name"]) if "name" in options else _checked_default_name(function)
        self.aliases = _check_aliases(name, options.get("aliases", ()))
        if "name" not in options and _script(function) is not None:  # which was once named without its packages
            self.aliases = _check_aliases(name, (*self.aliases, ".".join(name.split(".")[-2:])))
        self.function = function
        self._task_options = options
        self.retry = options.get("retry", Retry())
        if not isinstance(self.retry, Retry):
            raise InvalidArgument(f"retry {short(self.retry)} is not a Retry, e.g. Retry(max_attempts=5)")
        timeout = options.get("timeout")
        self.timeout = None if timeout is None else check_timeout(timeout)
        self.pool = options.get("pool")
        if self.pool is not None and self.pool not in get_args(Pool):
            raise InvalidArgument(f"pool {short(self.pool)} is none of {', '.join(get_args(Pool))}")
        functions = {option: options[option] for option in DERIVED if callable(options.get(option))}  # type: ignore[literal-required]
        derived = {option: Derived(option, made, name, function) for option, made in functions.items()}
        super().__init__(app, name, lambda: self.signature, self._base_fields(options, derived), {}, derived)
        self.can_be_cancelled = gives_coroutine(inspect.unwrap(function))
        self.__name__ = getattr(function, "__name__", name)
        self.__doc__ = function.__doc__
        self.__wrapped__ = function

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Run the function here and now, without any queue."""
        return self.function(*args, **kwargs)  # type: ignore[no-any-return]  # an AsyncTask's R is the awaited type

    def __repr__(self) -> str:
        return f"<Task {self.name}>"

    @cached_property
    def awaits_tasks(self) -> bool:
        """Whether its code names both ``enqueue…`` and ``result`` or ``aresult``: a guess, for advice."""
        names = _names_in(getattr(inspect.unwrap(self.function), "__code__", None))
        return not names.isdisjoint(_PUBLISHING) and not names.isdisjoint(_WAITING)

    @cached_property
    def signature(self) -> Signature:
        """The compiled signature. Made when first needed: annotations may name what is defined further down."""
        return Signature(self.name, self.function)

    def decode_result(self, value: Any) -> Any:
        """A result as it is stored, decoded from JSON, in the type of the return annotation."""
        return self.signature.decode_result(value)

    def _base_fields(self, options: TaskOptions, derived: Collection[str]) -> Mapping[str, Any]:
        published: dict[str, Any] = {"queue": options.get("queue", DEFAULT_QUEUE)}
        published |= {name: options[name] for name in _PUBLISHED if name in options and name not in derived}  # type: ignore[literal-required]
        fields = check_options(published, keyed="key" in derived)
        return {**fields.message, "max_attempts": self.retry.max_attempts}


class AsyncTask(Task[P, R]):
    """The task of an ``async def`` handler: a plain call gives the coroutine, the handle gives what it returns."""

    is_coroutine = True

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> Coroutine[Any, Any, R]:  # type: ignore[override]
        """The coroutine of the function, to be awaited here and now, without any queue."""
        return super().__call__(*args, **kwargs)  # type: ignore[return-value]


_PUBLISHING = {"enqueue", "aenqueue", "enqueue_many", "aenqueue_many"}
_WAITING = {"result", "aresult"}


def _names_in(code: CodeType | None) -> set[str]:
    """The attributes and global names that a function uses, those of functions inside it included."""
    if code is None:
        return set()
    inner = [_names_in(constant) for constant in code.co_consts if isinstance(constant, CodeType)]
    return set(code.co_names).union(*inner)


def gives_coroutine(function: Callable[..., Any]) -> bool:
    """Whether this is an ``async def``, a partial of one, or an object whose ``__call__`` is one."""
    return inspect.iscoroutinefunction(function) or inspect.iscoroutinefunction(getattr(function, "__call__", None))  # noqa: B004


def _check_aliases(name: str, aliases: Any) -> tuple[str, ...]:
    if isinstance(aliases, str) or not isinstance(aliases, Collection):
        raise InvalidArgument(f'aliases {short(aliases)} is not a list of names, e.g. ["shop.send"]')
    return tuple(dict.fromkeys(check_name("alias", alias) for alias in aliases if alias != name))


def _checked_default_name(function: Callable[..., Any]) -> str:
    """The default name; raises InvalidArgument for one that handlers cannot have: a lambda's, or one with an umlaut."""
    name = default_name(function)
    try:
        return check_name("handler", name)
    except InvalidArgument as error:
        raise InvalidArgument(f'{error}; give it another one: @app.task(name="…")') from None


def default_name(function: Callable[..., Any]) -> str:
    """module.function; a script that is run gets the name it would have when imported, as the worker does."""
    module, script = function.__module__, _script(function)
    if script is not None:
        module = script_name(script)
    elif module == "__main__":
        module = getattr(getattr(sys.modules[module], "__spec__", None), "name", module)  # python -m
    return f"{module}.{getattr(function, '__name__', type(function).__name__)}"


def _script(function: Callable[..., Any]) -> str | None:
    """The file of the script that a function is defined in, if it is in one."""
    main = sys.modules["__main__"]
    if function.__module__ != "__main__" or getattr(main, "__spec__", None) is not None:
        return None
    file = getattr(main, "__file__", None)
    return None if file == "<stdin>" else file


def script_name(file: str) -> str:
    """The module that a script is for a worker that is started in the same folder: ``shop/tasks.py`` is shop.tasks.

    Folders count where they are packages.
    """
    path = Path(file).absolute()
    names, folder = [path.stem], path.parent
    while (folder / "__init__.py").exists() and folder != Path.cwd():
        names.append(folder.name)
        folder = folder.parent
    return ".".join(reversed(names))
