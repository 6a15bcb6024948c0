"""A worker, or a server, that starts before its store is ready for it: a machine boots, a deployment restarts both, or
somebody has still to make the tables, the user or its rights.

It waits, and says so. The store is asked in a thread, because it may take long not to answer, and a signal is to end
the wait at once. What no operator can mend while it waits ends the start: a wrong URL, a newer schema.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import Future
from threading import Event, Thread
from typing import TypeVar

from taskmq.errors import TransportError
from taskmq.transport.reconnect import Mendable
from taskmq.worker.backoff import Trouble, pause
from taskmq.worker.os_signals import SignalWaiter

T = TypeVar("T")

log = logging.getLogger("taskmq.worker")

FIRST_PAUSE, LONGEST_PAUSE = 0.05, 2.0
"""Seconds between two tries, as of a worker that runs."""


def wait_for(ask: Callable[[], T], signals: SignalWaiter, stopping: Callable[[], bool]) -> T | None:
    """What the store answers, as soon as it can be reached; None when the process is to stop before.

    Raises what no operator can mend meanwhile.
    """
    answer: Future[T] = Future()
    answer.add_done_callback(lambda _: signals.ring())
    over = Event()
    Thread(target=_ask, args=(ask, answer, over), name="taskmq-open", daemon=True).start()
    while not (answer.done() or stopping()):
        signals.wait()
    over.set()
    return answer.result() if answer.done() else None


def _ask(ask: Callable[[], T], answer: Future[T], over: Event) -> None:
    """Ask until there is an answer, or nobody waits for it any more."""
    failures, trouble = 0, Trouble()
    while not over.is_set():
        try:
            found = ask()
        except (TransportError, Mendable) as error:
            failures += 1
            if trouble.begins("start", error):
                log.warning("the store is not ready; the start waits for it: %s", error)
            over.wait(pause(failures, FIRST_PAUSE, LONGEST_PAUSE))
        except BaseException as error:
            answer.set_exception(error)
            return
        else:
            if failures:
                log.info("the store answers after %d tries", failures + 1)
            answer.set_result(found)
            return


__all__ = ["wait_for"]
