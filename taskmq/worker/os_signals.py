"""SIGTERM, SIGINT and SIGHUP (a closed terminal): the first one drains, the second one ends now.

Python runs signal handlers in the main thread, between two bytecodes. A main thread that blocks in a lock is
interrupted to run them – unless the signal comes in the moment between its last look and its falling asleep: then it
sleeps on, and the signal is lost until something else wakes it. So the main thread sleeps on a pipe, into which the
interpreter itself writes a byte when a signal arrives (``signal.set_wakeup_fd``): a byte waits, however early it came.

What the process ignores from its start stays ignored (``nohup``; a script's job in the background, which a Ctrl-C does
not mean), and a SIGHUP that the program handles itself stays the program's. SIGTERM is always taken.

All this is of one process. What a handler forks (``multiprocessing``, ``os.fork``) would inherit it: SIGTERM would not
end such a process, and its byte would wake the worker. So SIGTERM does in a fork what it did before. From just before
the fork until then signals are blocked: one that comes in between waits, and does what its sender expects. SIGINT and
SIGHUP, which a terminal sends to the worker and to all that it has started, are left to the worker: its first Ctrl-C
lets running tasks end, and their helpers belong to them.
"""

from __future__ import annotations

import os
import select
import signal
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from types import FrameType, TracebackType
from typing import Any

SIGNALS = tuple(getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP") if hasattr(signal, name))

_before: dict[signal.Signals, Any] = {}
"""What the signals that this process has taken did before."""
_forking = threading.local()
"""``mask``: the signals that were blocked in this thread before it began to fork."""


def meant_for_us(signals: Iterable[signal.Signals] = SIGNALS) -> list[signal.Signals]:
    """Those that are to end this process, by how it was started and what it has set up itself."""
    return [number for number in signals if number == signal.SIGTERM or not _is_kept(number, signal.getsignal(number))]


def _is_kept(number: signal.Signals, handler: Any) -> bool:
    return handler == signal.SIG_IGN or (number != signal.SIGINT and handler != signal.SIG_DFL)


def _take(handler: Callable[[int, FrameType | None], object]) -> None:
    """Have the signals call ``handler`` in this process, and in none that it forks. In the main thread only."""
    for number in meant_for_us():
        _before[number] = signal.signal(number, handler)


@contextmanager
def signals_of_this_process(*signals: signal.Signals) -> Iterator[list[signal.Signals]]:
    """Those of these signals that are meant for us. In the main thread.

    What is done to them inside is not inherited by forks, and is undone at the end.
    """
    taken = meant_for_us(signals)
    _before.update({number: signal.getsignal(number) for number in taken})
    try:
        yield taken
    finally:
        _give_back()


def ignore_signals() -> None:
    """Have the signals do nothing in this process. In the main thread only."""
    _take(_do_nothing)


def _give_back() -> None:
    """Have the signals do what they did before they were taken."""
    while _before:
        _restore(*_before.popitem())


def _restore(number: signal.Signals, handler: Any) -> None:
    # None: it was not installed from Python, and cannot be put back from here
    signal.signal(number, handler if handler is not None else signal.SIG_DFL)


def _before_fork() -> None:
    _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, SIGNALS) if _before else None


def _after_fork() -> None:
    if _forking.mask is not None:
        signal.pthread_sigmask(signal.SIG_SETMASK, _forking.mask)


def _after_fork_in_child() -> None:
    if _before:
        signal.set_wakeup_fd(-1)
        for number, handler in _before.items():
            _restore(number, handler if number == signal.SIGTERM else _do_nothing)
        _before.clear()
    _after_fork()


def _do_nothing(number: int, frame: FrameType | None) -> None:
    """Not SIG_IGN, which programs that this process starts would inherit."""


if hasattr(os, "register_at_fork"):
    os.register_at_fork(before=_before_fork, after_in_parent=_after_fork, after_in_child=_after_fork_in_child)


class SignalWaiter:
    """While inside, calls ``first`` at the first of the signals and ``again`` at every later one.

    ``wait`` sleeps until a signal comes or another thread calls ``ring``. Entered outside the main thread it leaves
    signals alone, since Python allows nothing else.
    """

    def __init__(self, first: Callable[[], None], again: Callable[[], None]) -> None:
        self._first = first
        self._again = again
        self._seen = 0
        self._lock = threading.Lock()
        self._pipe: tuple[int, int] | None = None
        self._taken = False
        self._wakeup_before = -1

    def __enter__(self) -> SignalWaiter:
        self._pipe = read, write = os.pipe()
        os.set_blocking(read, False)
        os.set_blocking(write, False)  # as set_wakeup_fd demands; a full pipe wakes as well as a fuller one would
        if threading.current_thread() is threading.main_thread():
            self._wakeup_before = signal.set_wakeup_fd(write, warn_on_full_buffer=False)
            _take(self._handle)
            self._taken = True
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._taken:
            _give_back()
            signal.set_wakeup_fd(self._wakeup_before)
        with self._lock:
            pipe, self._pipe = self._pipe, None
        for end in pipe or ():
            os.close(end)

    def wait(self, timeout: float | None = None) -> None:
        """Sleep until a signal, a ring, or the end of the timeout (in seconds)."""
        assert self._pipe is not None
        read = self._pipe[0]
        poller = select.poll()  # select.select fails for descriptors above 1023
        poller.register(read, select.POLLIN)
        poller.poll(None if timeout is None else max(0.0, timeout) * 1000)
        with suppress(BlockingIOError):
            os.read(read, 4096)

    def ring(self) -> None:
        """Wake the one that waits. From any thread, also when nobody waits any more."""
        with self._lock, suppress(BlockingIOError):
            if self._pipe is not None:
                os.write(self._pipe[1], b"\0")

    def _handle(self, number: int, frame: FrameType | None) -> None:
        self._seen += 1
        (self._first if self._seen == 1 else self._again)()


__all__ = ["SIGNALS", "SignalWaiter", "ignore_signals", "meant_for_us", "signals_of_this_process"]
