"""The stored values of one running attempt. ``long_tasks.py`` has the methods that handlers call.

A ``Journal`` is created at the attempt's first use of a checkpoint, so other tasks pay nothing. Its methods block on
the store, and may be called from several threads.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any, NoReturn, TypeVar, cast

import msgspec
from msgspec.structs import replace

from taskmq._handlers.checkpoint_values import OWN_PREFIXES, RECEIVE, Entry, parse_entry
from taskmq._utils.backoff import exponential
from taskmq._utils.clock import SECOND
from taskmq._utils.durations import TEN_YEARS
from taskmq._utils.fork_safety import renew_in_forks
from taskmq.errors import InvalidArgument, LeaseLost, OutcomeUnknown, TaskMQError, TransportUnavailable
from taskmq.message import Delivery
from taskmq.outcome import Defer, Suspend
from taskmq.policy.checkpoints import COMPLETED, MAX_CHECKPOINTS, MAX_TOTAL_BYTES, MESSAGE
from taskmq.transport.base import Store
from taskmq.transport.checkpoints import Checkpoints, Completing, checkpoints_of

T = TypeVar("T")
log = logging.getLogger("taskmq.worker")

FLUSH_INTERVAL = 1.0
"""Seconds between two writes of a task's cursors."""
MAX_OUTAGE = 60.0
"""Seconds for which a store call is retried while the store is unreachable, unless the lease is shorter."""
FIRST_RETRY_DELAY, MAX_RETRY_DELAY = 0.05, 1.0
FOREVER = round(TEN_YEARS * SECOND)
"""The delay of a task that waits for a message without a timeout. It then runs again and keeps waiting."""


def _name_of(key: str) -> str:
    """Return the name that the handler gave, without the key's prefix."""
    return key.partition(":")[2]


class Suspended(BaseException):
    """Ends an attempt that sleeps, waits for a message or is handed back during a shutdown. Do not catch it."""


class Runtime:
    """The state that the journals of one worker process share.

    ``draining`` is set when the worker begins to shut down. A thread stores changed cursors while there are any.
    """

    def __init__(self, store: Callable[[], Store], encode_result: Callable[[str, Any], bytes | None]) -> None:
        self.store = store
        self.encode_result = encode_result
        self.implied_connection: Callable[[], Any] = lambda: None
        """Returns the connection of the framework's current transaction."""
        self.assumes_commit: Callable[[], bool] = lambda: getattr(self.store(), "assumes_commit", False)
        """Returns whether the store is a substitute for tests, which cannot see the handler's transaction."""
        self.draining = False
        renew_in_forks(self, Runtime._reset)

    def _reset(self) -> None:
        self.lock = threading.Lock()
        self._changed: set[Journal] = set()
        self._flushing = False

    def flush_soon(self, journal: Journal) -> None:
        """Store the journal's cursors within ``FLUSH_INTERVAL``."""
        with self.lock:
            self._changed.add(journal)
            if not self._flushing:
                threading.Thread(target=self._flush_periodically, name="taskmq-cursors", daemon=True).start()
                self._flushing = True

    def _flush_periodically(self) -> None:
        while True:
            time.sleep(FLUSH_INTERVAL)
            with self.lock:
                changed, self._changed = self._changed, set()
                if not changed:
                    self._flushing = False
                    return
            for journal in changed:
                journal.flush_in_background()


class Journal:
    """The values of a task, as one attempt sees them.

    * ``suspension``: The outcome, once the attempt has suspended itself. It applies even if ``Suspended`` is caught.
    * ``lost``: Whether the store has rejected a write because the lease is lost.
    * ``completion``: The JSON result that was passed to ``complete``, whose transaction may not have committed.
    """

    def __init__(self, runtime: Runtime, delivery: Delivery) -> None:
        self.runtime = runtime
        self.suspension: Defer | None = None
        self.lost = self.closed = False
        self.completion: str | None = None
        self._delivery = delivery
        self._stored: dict[str, str] | None = None if delivery.epoch > 1 else {}  # nothing precedes the first claim
        self._messages: dict[str, str] = {}
        """The messages that had arrived when the values were loaded."""
        self._count = self._bytes = 0
        self._used: set[str] = set()
        self._unsaved_cursors: dict[str, str] = {}
        """The cursor entries that have changed since the last write."""
        self._cursor_positions: dict[str, int] = {}
        self._lock = threading.RLock()
        self._write_lock = threading.Lock()
        """Held during a write, so that an older cursor value never overwrites a newer one."""

    # ── names ──

    def check_active(self) -> None:
        """Raise if the attempt must not do more work."""
        if self.closed:
            raise TaskMQError(f"the attempt of task {self._delivery.id} has ended: use checkpoints inside the handler")
        if self.lost:
            self._raise_lost()
        if self.suspension is not None:
            raise Suspended

    def use(self, key: str, kind: str) -> None:
        """Reserve a key for one call in this attempt. Raise InvalidArgument if another call has used it."""
        self.check_active()
        with self._lock:
            if key in self._used:
                raise InvalidArgument(
                    f"{kind} {_name_of(key)!r} is used twice in one run: give each call its own name, "
                    'such as f"page-{n}" in a loop'
                )
            self._used.add(key)

    def release(self, key: str) -> None:
        """Allow a key to be used again, because its call has failed."""
        self._used.discard(key)

    # ── reading ──

    @property
    def is_loaded(self) -> bool:
        """Whether ``get`` and ``advance`` return without calling the store."""
        return self._stored is not None

    def load(self) -> dict[str, str]:
        """Return the entries that the handler has written, reading them from the store at the first call."""
        if self._stored is None:
            values = self._read(None)
            with self._lock:
                if self._stored is None:
                    own = {key: text for key, text in values.items() if key.startswith(OWN_PREFIXES)}
                    self._count, self._bytes = len(own), sum(len(text.encode()) for text in own.values())
                    self._messages = {key: text for key, text in values.items() if key.startswith(MESSAGE)}
                    self._stored = own
        return self._stored

    def get(self, key: str) -> Entry | None:
        """Return the entry that this or an earlier attempt has written."""
        text = self.load().get(key)
        return None if text is None else parse_entry(text)

    def _open(self) -> Store:
        """Return the store. A child process opens it here, and must then wait through an outage as other calls do."""
        return self._retrying(self.runtime.store)

    def _store(self) -> Checkpoints:
        return checkpoints_of(self._open(), "a checkpoint, cursor, sleep or receive")

    def _read(self, key: str | None) -> dict[str, str]:
        store = self._store()
        return self._retrying(lambda: store.load_checkpoints([self._delivery.id], key)[0])

    # ── writing ──

    def check_room(self, key: str) -> None:
        """Raise unless the store keeps checkpoints and the task may have one more."""
        self._store()
        if self._count >= MAX_CHECKPOINTS:
            raise InvalidArgument(
                f"{_name_of(key)!r} cannot be stored, because the task has the maximum of "
                f"{MAX_CHECKPOINTS:,} checkpoints: use cursor() and advance() in long loops"
            )

    def _set_in_memory(self, key: str, entry: Entry) -> str:
        """Check the limits, add the entry to the loaded values, and return its stored form."""
        stored = self.load()
        old = stored.get(key)
        if old is None:
            self.check_room(key)
        text = replace(entry, position=entry.position or self._count + 1).text()
        size = self._bytes + len(text.encode()) - len((old or "").encode())
        if size > MAX_TOTAL_BYTES:
            raise InvalidArgument(
                f"{_name_of(key)!r} cannot be stored, because the task's checkpoints would have {size:,} bytes "
                f"and the limit is {MAX_TOTAL_BYTES:,}: store the data elsewhere and return a reference to it"
            )
        self._count, self._bytes = self._count + (old is None), size
        stored[key] = text
        return text

    def put(self, key: str, entry: Entry) -> None:
        """Store a new entry, together with the changed cursors."""
        stored = self.load()
        with self._lock:
            text = self._set_in_memory(key, entry)
        try:
            self._write({key: text})
        except BaseException:
            with self._lock:
                del stored[key]
                self._count, self._bytes = self._count - 1, self._bytes - len(text.encode())
            raise

    def advance(self, key: str, value: msgspec.Raw) -> None:
        """Set a cursor in memory, and have it stored soon."""
        self.load()
        with self._lock:
            position = self._cursor_positions.get(key)
            if position is None:
                position = (self.get(key) or Entry(position=self._count + 1)).position
            text = self._set_in_memory(key, Entry(value, position))
            was_clean = not self._unsaved_cursors
            self._unsaved_cursors[key], self._cursor_positions[key] = text, position
        if was_clean:
            self.runtime.flush_soon(self)

    @property
    def has_unsaved_cursors(self) -> bool:
        """Whether a cursor has changed since it was last stored, or is being stored now."""
        return not self.lost and (bool(self._unsaved_cursors) or self._write_lock.locked())

    def flush(self) -> None:
        """Store the changed cursors."""
        self._write({})

    def flush_in_background(self) -> None:
        """Store the changed cursors without retrying or raising. The handler's next call reports a lost lease."""
        if self.closed or self.lost:
            return
        try:
            if not self._write_lock.locked():
                self._write({}, retry=False)
        except LeaseLost:
            return
        except Exception as error:  # the thread serves other tasks too
            log.warning("the cursors of task %s could not be stored; trying again: %s", self._delivery.id, error)
        if self._unsaved_cursors:
            self.runtime.flush_soon(self)

    def _write(self, values: Mapping[str, str], *, retry: bool = True) -> None:
        with self._write_lock:
            with self._lock:
                cursors, self._unsaved_cursors = self._unsaved_cursors, {}
            if not (values or cursors):
                return
            try:
                store = self._store()

                def save() -> bool:
                    return store.save_checkpoints(self._delivery, {**cursors, **values})

                saved = self._retrying(save) if retry else save()
            except BaseException:
                with self._lock:
                    self._unsaved_cursors = cursors | self._unsaved_cursors
                raise
        if not saved:
            self._raise_lost()

    def _retrying(self, call: Callable[[], T]) -> T:
        """Repeat a store call while the store is unreachable, for as long as the lease can last."""
        end, failures = time.monotonic() + min(self._delivery.lease / SECOND, MAX_OUTAGE), 0
        while True:
            try:
                return call()
            except (TransportUnavailable, OutcomeUnknown):
                if time.monotonic() >= end:
                    raise
            failures += 1
            time.sleep(min(exponential(failures, FIRST_RETRY_DELAY), MAX_RETRY_DELAY))

    def _raise_lost(self) -> NoReturn:
        self.lost = True
        raise LeaseLost(
            f"this worker no longer holds task {self._delivery.id} (epoch {self._delivery.epoch}); nothing was stored"
        )

    # ── suspending ──

    def hand_back_if_draining(self) -> None:
        """Hand the task back without consuming an attempt if the worker is shutting down."""
        if self.runtime.draining:
            self._suspend(Defer(0))

    def _suspend(self, outcome: Defer) -> NoReturn:
        with self._lock:
            if self.suspension is None or outcome.delay < self.suspension.delay:
                self.suspension = outcome
        raise Suspended

    def _deadline(self, key: str, duration: int | None) -> tuple[int | None, int]:
        """Return the end of a wait, which the first call sets, and the store's time."""
        entry, claimed_at = self.get(key), self._delivery.lease_until - self._delivery.lease
        if entry is not None and (entry.until or 0) <= claimed_at:
            return entry.until, claimed_at  # every run passes all earlier sleeps, so these must not call the store
        now = max(claimed_at, self._retrying(self._open().now))  # the store's time may be an estimate
        if entry is None:
            entry = Entry(until=None if duration is None else now + duration)
            self.put(key, entry)
        return entry.until, now

    def sleep(self, key: str, duration: int) -> None:
        """Suspend the attempt unless the sleep is over."""
        skip = getattr(self._open(), "skips_sleep", False)
        until, now = self._deadline(key, 0 if skip else duration)
        if until is not None and until > now:
            self._suspend(Suspend(until - now, key=key))

    def receive(self, name: str, timeout: int | None) -> Entry:
        """Return the message or the record of its timeout. Suspend the attempt if there is neither."""
        key = MESSAGE + name
        if not getattr(self._open(), "has_senders", True):
            if timeout is None:
                raise TaskMQError(
                    f"receive({name!r}) would wait forever, because no message can reach a task that apply() runs: "
                    "enqueue the task, or test it with taskmq.testing.Sandbox"
                )
            timeout = 0
        if self.get(RECEIVE + name) is not None and key in self._messages:
            return parse_entry(self._messages[key])
        until, now = self._deadline(RECEIVE + name, timeout)
        text = self._read(key).get(key)
        if text is None:
            if until is None or until > now:
                self._suspend(Suspend(FOREVER if until is None else until - now, key=key))
            self._write({key: Entry(timed_out=True).text()})
            text = self._read(key)[key]  # a message may have arrived first
        return parse_entry(text)

    # ── completing ──

    def complete(self, value: Any, connection: Any) -> None:
        """Make the task's success part of the caller's transaction."""
        store = self._open()
        result = (self.runtime.encode_result(self._delivery.handler, value) or b"null").decode()
        if connection is None:
            connection = self.runtime.implied_connection()
        if self.runtime.assumes_commit():
            self.completion = result
            return
        if not hasattr(store, "complete_within"):
            raise InvalidArgument(
                f"complete() requires a SQL store in the same database, and {store.name} cannot join your transaction"
            )
        earlier, self.completion = self.completion, result
        try:
            held = cast(Completing, store).complete_within(self._delivery, result, connection)
        except InvalidArgument:
            self.completion = earlier
            raise
        if not held:
            self.lost = True
            raise LeaseLost(
                f"task {self._delivery.id} is already completed, or another worker holds it: roll the transaction back"
            )

    def committed_result(self, *, failed: bool) -> str | None:
        """Return the result of a ``complete`` whose transaction has committed, or None.

        A store for tests cannot see the transaction, and assumes a commit unless the handler has ``failed``.
        """
        if self.completion is None:
            return None
        if self.runtime.assumes_commit():
            return None if failed else self.completion
        return self._read(COMPLETED).get(COMPLETED)
