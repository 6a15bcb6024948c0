"""Run the function of a checkpoint, with its retries, and store its result.

A *step* is one call of ``checkpoint``, and a *try* is one call of its function. The handler runs again from the top
after a suspension or a crash, and a finished step then returns its result from the journal (journal.py). For a step
with retries, the entry ``backoff:<name>`` has the number of failed tries, and the end of a long backoff.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from inspect import isawaitable, iscoroutine
from typing import Any

import msgspec

from taskmq._handlers.control_flow import permanent, permanent_errors
from taskmq._handlers.conversion import lower_first
from taskmq._handlers.encryption import HIDDEN_DETAILS
from taskmq._long_tasks import entries as values
from taskmq._long_tasks.entries import BACKOFF, STEP, Entry
from taskmq._long_tasks.journal import Journal, enclosing_steps
from taskmq._long_tasks.step_failures import is_failure
from taskmq._long_tasks.waits import Sleep
from taskmq._utils.clock import SECOND
from taskmq._utils.envelope import decode_value
from taskmq._utils.field_types import has_encrypted_part
from taskmq._utils.randomness import system_random
from taskmq._utils.validation import short
from taskmq.errors import ConfigError, InvalidArgument, TransportError
from taskmq.policy.retry import Retry
from taskmq.transport.traits import traits_of

MAX_BACKOFF_IN_SLOT = SECOND
"""The longest backoff of a step for which the task keeps its worker slot."""
NO_RESULT: Any = object()
"""Stands for a missing result, because None is a valid one."""


class Step:
    """One call of ``checkpoint``.

    * ``has_returned``: Whether the function has returned. Any later error is the store's and not the step's.
    * ``pause``: The seconds to wait in the worker slot before the next try.
    * ``rank``: The rank with which the result is stored (concurrency.py).
    """

    def __init__(self, journal: Journal, name: str, function: Callable[..., Any], retry: Retry | None) -> None:
        with permanent_errors():
            self.key = values.key_of(STEP, "checkpoint", name)
            if not callable(function):
                if iscoroutine(function):
                    function.close()  # avoids a "never awaited" warning
                raise InvalidArgument(
                    f"checkpoint {name!r} needs a function, not {short(function)}: pass the function and then its "
                    'arguments, as in checkpoint("charge", charge, order)'
                )
        self.journal = journal
        self.name = name
        self.has_returned = False
        self.pause = 0.0
        self.rank = 0
        self._converter = values.result_converter(function)
        self._retry = retry
        self.has_retries = retry is not None

    def reserve(self) -> None:
        """Reserve the step's name in this run."""
        self.journal.load()
        self.journal.begin_call(self.key, "checkpoint")

    def recall(self) -> Any:
        """Return the result or raise the failure that an earlier run has stored. Otherwise return NO_RESULT."""
        self.journal.failures.replay(self.key)
        entry = self.journal.get(self.key)
        if entry is None:
            self.journal.check_room(self.key)
            if has_encrypted_part(self._converter.annotation):  # the function must not run if its result would be lost
                self.journal.runtime.keyring.require_key()
            return NO_RESULT
        data = self.journal.runtime.keyring.decrypt(entry.value)
        try:
            return self._converter.decode(data)
        except Exception as error:  # a class that validates itself may raise anything
            if not entry.checked:
                return decode_value(data)
            cause = error if data is entry.value else None  # the error could quote a decrypted value
            details = HIDDEN_DETAILS if cause is None else lower_first(cause)
            message = (
                f"the stored result of checkpoint {self.name!r} no longer matches its function's return type: "
                f"{details}. Give new fields a default value, and retry the task"
            )
            raise permanent(InvalidArgument(message)) from cause

    def backoff(self) -> Sleep | None:
        """Return the wait before the next try, if the last failure has a backoff that suspends the task."""
        entry = None if self._retry is None else self.journal.get(BACKOFF + self.name)
        if entry is None or entry.until is None:
            return None
        sleep = Sleep(self.journal, BACKOFF + self.name, None, None)
        sleep.kind = "the backoff of checkpoint"
        sleep.reject_uncommitted_step()
        return sleep

    def prepare(self, connection: Any) -> None:
        """Store the failures and decisions that have led to this step, because its function may act on them."""
        if connection is not None or self.journal.has_unsaved:
            with permanent_errors():
                self.journal.flush(self.journal.transaction(connection))

    def store(self, result: Any, connection: Any) -> Any:
        """Store the function's result, and return it as later runs will get it."""
        try:
            keyring = self.journal.runtime.keyring
            data = values.encode(f"the result of checkpoint {self.name!r}", result, self._converter, keyring=keyring)
            plaintext = keyring.decrypt(data)
            try:
                result, is_checked = self._converter.decode(plaintext), True
            except Exception:  # the annotation is wrong, which is no reason to lose the result
                result, is_checked = decode_value(plaintext), False
            entry = Entry(data, checked=is_checked, rank=self.rank)
            self.journal.put(self.key, entry, self.journal.transaction(connection))
        except (InvalidArgument, ConfigError) as error:
            self.journal.fail(error)
        except TransportError as error:
            if error is self.journal.outage and not error.retryable:  # the store has rejected the value
                self.journal.fail(error)
            raise
        return result

    def will_retry(self, error: BaseException) -> bool:
        """Return whether to call the function again after this exception. If not, record it as the step's failure."""
        self.journal.release_nested(self)
        if self.has_returned or not is_failure(error):
            return False
        if self._retry is not None:
            journal, key = self.journal, BACKOFF + self.name
            tries = decode_value((journal.get(key) or Entry(msgspec.Raw(b"0"))).value) + 1
            if tries < self._retry.max_attempts and self._retry.retries(error):
                delay, until, store = self._retry.delay(tries, system_random), None, journal.open_store()
                if delay > MAX_BACKOFF_IN_SLOT and not traits_of(store).skips_sleep:
                    until = journal.retrying(store.now) + delay
                self.pause = 0.0 if until is not None or journal.runtime.assumes_commit() else delay / SECOND
                journal.defer(key, Entry(msgspec.Raw(b"%d" % tries), until=until))
                return True
            if tries > 1:
                journal.defer(key, Entry(msgspec.Raw(b"0")))
        self.journal.failures.add(self.key, error, self.rank)
        return False

    def run(self, call: Callable[[], Any], connection: Any) -> Any:
        """Return the stored result, or call the function until it returns or its retries are used up."""
        journal = self.journal
        self.reserve()
        try:
            result = self.recall()
            while result is NO_RESULT:
                if (backoff := self.backoff()) is not None and (pending := backoff.poll()) is not None:
                    journal.suspend(pending)
                journal.hand_back_if_due()
                result = self._try(call, connection)
                if result is NO_RESULT:
                    time.sleep(self.pause)
                    journal.stop_if_asked()
                else:
                    journal.hand_back_if_due()
        except BaseException:
            journal.release(self.key)
            raise
        finally:
            journal.end_call(self.key)
        return result

    def _try(self, call: Callable[[], Any], connection: Any) -> Any:
        """Call the function once. Return its stored result, or NO_RESULT if it is to be retried."""
        self.journal.running.add(self)
        token = enclosing_steps.set((*enclosing_steps.get(), self))
        try:
            self.prepare(connection)
            try:
                result = call()
            except Exception as error:
                if self.will_retry(error):
                    return NO_RESULT
                raise
            if isawaitable(result):
                if iscoroutine(result):
                    result.close()
                message = f"checkpoint {self.name!r} returned an awaitable: write await task.acheckpoint(…)"
                raise permanent(InvalidArgument(message))
            return self.store(result, connection)
        finally:
            enclosing_steps.reset(token)
            self.journal.running.discard(self)
