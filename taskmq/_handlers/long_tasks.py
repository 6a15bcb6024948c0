"""The methods of ``Context`` for long tasks: checkpoints, cursors, durable sleep, messages and ``complete``."""

# ruff: noqa: A002, ASYNC109  # type= is named as in msgspec, and timeout= is a durable one

from __future__ import annotations

from collections.abc import Awaitable, Callable
from inspect import isawaitable, iscoroutine, iscoroutinefunction
from typing import Any, ParamSpec, Protocol, TypeVar, cast, overload

from taskmq._async import run_in_thread
from taskmq._handlers import checkpoint_values as values
from taskmq._handlers.checkpoint_values import CURSOR, RECEIVE, SLEEP, STEP, Entry
from taskmq._handlers.conversion import Converter, lower_first
from taskmq._handlers.journal import Journal, Runtime
from taskmq._utils.durations import TEN_YEARS, Duration, microseconds
from taskmq._utils.validation import short
from taskmq.errors import InvalidArgument, TaskMQError
from taskmq.message import Delivery

P = ParamSpec("P")
T = TypeVar("T")


class Guard(Protocol):
    """The part of the worker that protects its event loop."""

    def may_block(self, call: str, instead: str) -> None:
        """Raise TaskMQError if a blocking call here would stall other handlers."""
        ...


class LongTaskMethods:
    """A base class of ``Context``."""

    __slots__ = ("_delivery", "_host", "_journal", "_runtime")

    _delivery: Delivery
    _host: Guard | None
    _journal: Journal | None
    _runtime: Runtime | None

    def _open_journal(self, blocking_call: str | None = None) -> Journal:
        """Return the attempt's journal. Raise TaskMQError if ``blocking_call`` would block an event loop."""
        if blocking_call is not None and self._host is not None:
            self._host.may_block(f"{blocking_call}()", f"write await task.a{blocking_call}(…)")
        if self._journal is None:
            if self._runtime is None:
                raise TaskMQError(
                    "checkpoints, cursors, sleep(), receive() and complete() work only while the task's own handler "
                    "runs, and not in a batch handler or after the attempt has ended"
                )
            with self._runtime.lock:
                self._journal = self._journal or Journal(self._runtime, self._delivery)
        return self._journal

    # ── checkpoints ──

    def checkpoint(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        """Call ``function(*args, **kwargs)`` and store its result, or return the result that an earlier run stored.

        If the worker dies between the function's end and the write, the function runs again. During a shutdown, the
        task is handed back after the write, without consuming an attempt.

        Args:
            name: The checkpoint's name, of up to 200 bytes. Each call in a run needs its own.
            function: The work. Its result must be JSON data, or a type that its return annotation names.
            *args: The function's positional arguments.
            **kwargs: The function's keyword arguments.

        Returns:
            The stored result, converted to the function's return annotation, on the first run as on later ones.

        Raises:
            InvalidArgument: The name is invalid or repeated, or the result cannot be stored or exceeds a limit.
            LeaseLost: Another worker holds the task. Nothing was stored.
            ConfigError: The store does not keep checkpoints.

        """
        journal = self._open_journal("checkpoint")
        key, converter = _begin_step(journal, name, function)
        try:
            entry = journal.get(key)
            if entry is None:
                journal.check_room(key)
                result = function(*args, **kwargs)
                if isawaitable(result):
                    if iscoroutine(result):
                        result.close()
                    raise InvalidArgument(f"checkpoint {name!r} returned an awaitable: write await task.acheckpoint(…)")
                entry = _store_step(journal, key, name, result, converter)
        except BaseException:
            journal.release(key)
            raise
        return cast(T, values.decode(entry.value, converter))

    @overload
    async def acheckpoint(
        self, name: str, function: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...
    @overload
    async def acheckpoint(self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
    async def acheckpoint(self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Async variant of ``checkpoint``. A function that is not ``async def`` is called in a thread."""
        journal = self._open_journal()
        key, converter = _begin_step(journal, name, function)
        try:
            await _load(journal)
            entry = journal.get(key)
            if entry is None:
                journal.check_room(key)
                if iscoroutinefunction(function):
                    result = function(*args, **kwargs)
                else:
                    result = await _in_thread(lambda: function(*args, **kwargs))
                if isawaitable(result):
                    result = await result
                entry = await _in_thread(lambda: _store_step(journal, key, name, result, converter))
        except BaseException:
            journal.release(key)
            raise
        return values.decode(entry.value, converter)

    # ── cursors ──

    @overload
    def cursor(self, name: str, default: None = None) -> Any: ...
    @overload
    def cursor(self, name: str, default: T) -> T: ...
    @overload
    def cursor(self, name: str, default: None = None, *, type: type[T]) -> T | None: ...
    @overload
    def cursor(self, name: str, default: T, *, type: type[T]) -> T: ...
    def cursor(self, name: str, default: Any = None, *, type: Any = None) -> Any:
        """Return the position that ``advance`` last set in this or an earlier run.

        Args:
            name: The cursor's name, of up to 200 bytes.
            default: The value to return if the cursor was never advanced.
            type: The type to convert the position to. By default, that of ``default``.

        """
        return _cursor(self._open_journal("cursor"), name, default, type)

    @overload
    async def acursor(self, name: str, default: None = None) -> Any: ...
    @overload
    async def acursor(self, name: str, default: T) -> T: ...
    @overload
    async def acursor(self, name: str, default: None = None, *, type: type[T]) -> T | None: ...
    @overload
    async def acursor(self, name: str, default: T, *, type: type[T]) -> T: ...
    async def acursor(self, name: str, default: Any = None, *, type: Any = None) -> Any:
        """Async variant of ``cursor``."""
        journal = self._open_journal()
        await _load(journal)
        return _cursor(journal, name, default, type)

    def advance(self, name: str, value: object) -> None:
        """Set a cursor. The call does not wait for the store, so it is cheap enough for every row.

        The value is stored about once a second, with each checkpoint, and when the attempt ends. During a shutdown,
        the task is handed back after this call, without consuming an attempt.

        Raises:
            InvalidArgument: The name is invalid, or the value cannot be stored or exceeds a limit.
            LeaseLost: An earlier write has found that another worker holds the task.

        """
        _advance(self._open_journal("advance"), name, value)

    async def aadvance(self, name: str, value: object) -> None:
        """Async variant of ``advance``."""
        journal = self._open_journal()
        await _load(journal)
        _advance(journal, name, value)

    # ── waiting ──

    def sleep(self, name: str, duration: Duration) -> None:
        """Suspend the task without holding a worker slot or consuming an attempt.

        The attempt ends with an exception derived from ``BaseException``. After the sleep the handler runs again from
        the top, and this call returns. The first call sets the wake-up time.

        Args:
            name: The sleep's name, of up to 200 bytes. Each call in a run needs its own.
            duration: Seconds, a string such as ``"30m"``, or a timedelta. At most ten years.

        """
        _sleep(self._open_journal("sleep"), name, duration)

    async def asleep(self, name: str, duration: Duration) -> None:
        """Async variant of ``sleep``."""
        journal = self._open_journal()
        await _in_thread(lambda: _sleep(journal, name, duration))

    @overload
    def receive(self, name: str, timeout: Duration | None = None) -> Any: ...
    @overload
    def receive(self, name: str, timeout: Duration | None = None, *, type: type[T]) -> T: ...
    def receive(self, name: str, timeout: Duration | None = None, *, type: Any = None) -> Any:
        """Return the message that ``Handle.send`` delivered under this name, suspending the task until there is one.

        The task is suspended as in ``sleep``. Every later run gets the same message, or the same timeout.

        Args:
            name: The message's name, of up to 200 bytes. Each call in a run needs its own.
            timeout: How long to wait, counted from the first call. None waits indefinitely.
            type: The type to convert the message to. By default it is returned as JSON data.

        Raises:
            TimeoutError: No message arrived in time.
            InvalidArgument: The name is invalid or repeated, or the message does not match ``type``.

        """
        return _received(name, _receive(self._open_journal("receive"), name, timeout), type)

    @overload
    async def areceive(self, name: str, timeout: Duration | None = None) -> Any: ...
    @overload
    async def areceive(self, name: str, timeout: Duration | None = None, *, type: type[T]) -> T: ...
    async def areceive(self, name: str, timeout: Duration | None = None, *, type: Any = None) -> Any:
        """Async variant of ``receive``."""
        journal = self._open_journal()
        return _received(name, await _in_thread(lambda: _receive(journal, name, timeout)), type)

    # ── exactly once ──

    def complete(self, connection: Any = None, *, result: object = None) -> None:
        """Make the task succeed if and only if the open transaction of ``connection`` commits.

        Call it last in the transaction. After the commit the task never runs again, and the handler's own result or
        exception is only logged. After a rollback the usual rules apply.

        Args:
            connection: A connection or session to the store's database, of any type that enqueueing accepts. In Django
                it may be omitted.
            result: The task's result.

        Raises:
            LeaseLost: Another worker holds the task, or it is already completed. Let this roll the transaction back.
            InvalidArgument: The store is not a SQL store, the connection is to another database or has no open
                transaction, or the result cannot be stored.

        """
        journal = self._open_journal()
        journal.check_active()
        journal.complete(result, connection)

    async def acomplete(self, connection: Any = None, *, result: object = None) -> None:
        """Async variant of ``complete``, which also accepts async connections and sessions."""
        await run_in_thread(lambda own: self.complete(own, result=result), connection)


async def _in_thread(call: Callable[[], T]) -> T:
    return await run_in_thread(lambda _: call(), None)


async def _load(journal: Journal) -> None:
    if not journal.is_loaded:
        await _in_thread(journal.load)


def _begin_step(journal: Journal, name: str, function: Callable[..., Any]) -> tuple[str, Converter]:
    key = values.key_of(STEP, "checkpoint", name)
    if not callable(function):
        if iscoroutine(function):
            function.close()  # avoids a "never awaited" warning
        raise InvalidArgument(
            f"checkpoint {name!r} needs a function, not {short(function)}: pass the function and then its arguments, "
            'as in checkpoint("charge", charge, order)'
        )
    journal.use(key, "checkpoint")
    return key, values.result_converter(function)


def _store_step(journal: Journal, key: str, name: str, result: Any, converter: Converter) -> Entry:
    entry = Entry(values.encode(f"the result of checkpoint {name!r}", result, converter))
    journal.put(key, entry)
    journal.hand_back_if_draining()
    return entry


def _cursor(journal: Journal, name: str, default: Any, kind: Any) -> Any:
    key = values.key_of(CURSOR, "cursor", name)
    journal.check_active()
    entry = journal.get(key)
    if entry is None:
        journal.check_room(key)
        return default
    return values.decode(entry.value, values.converter_for(kind or (Any if default is None else type(default))))


def _advance(journal: Journal, name: str, value: object) -> None:
    key = values.key_of(CURSOR, "cursor", name)
    data = values.encode(f"the value of cursor {name!r}", value)
    journal.check_active()
    journal.advance(key, data)
    journal.hand_back_if_draining()


def _sleep(journal: Journal, name: str, duration: Duration) -> None:
    key = values.key_of(SLEEP, "sleep", name)
    length = microseconds(f"the duration of sleep {name!r}", duration, 0.0, TEN_YEARS)
    journal.use(key, "sleep")
    journal.sleep(key, length)


def _receive(journal: Journal, name: str, timeout: Duration | None) -> Entry:
    key = values.key_of(RECEIVE, "message", name)
    length = None if timeout is None else microseconds(f"the timeout of receive {name!r}", timeout, 0.0, TEN_YEARS)
    journal.use(key, "message")
    return journal.receive(key.removeprefix(RECEIVE), length)


def _received(name: str, entry: Entry, kind: Any) -> Any:
    if entry.timed_out:
        raise TimeoutError(f"message {name!r} did not arrive in time")
    if kind is None:
        return values.decode(entry.value, values.UNTYPED)
    try:
        return values.converter_for(kind).decode(entry.value)
    except Exception as error:  # a class that validates itself may raise anything
        raise InvalidArgument(f"message {name!r} does not match its type: {lower_first(error)}") from error
