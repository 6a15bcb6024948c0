"""The end of a worker's process, after the worker's own.

An interpreter that ends waits for what handlers have left behind: threads of an executor (``asyncio.to_thread`` has
one) and processes of ``multiprocessing``. For a handler that was given up this may take for ever, and the process would
not end when it is told to. So all this has as long as running tasks have, and then the process goes without it.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from threading import Thread

log = logging.getLogger("taskmq.worker")

LAST_WORD = 0.5
"""Seconds from SIGTERM for helper processes to the end of this one."""


def leave_by(deadline: float, code: int) -> None:
    """See to it that this process has ended at ``deadline`` (monotonic), with this exit code if it comes to that."""
    # A daemon, which runs until the interpreter has done its waiting, and does not add to it.
    Thread(target=_leave, args=(deadline, code), name="taskmq-leave", daemon=True).start()


def _leave(deadline: float, code: int) -> None:
    # Look up time.sleep at the call: under gevent this is a greenlet, and the unpatched function blocks the process.
    time.sleep(max(0.0, deadline - time.monotonic()))
    log.warning("leaving without the threads and processes that handlers have left behind")
    multiprocessing = sys.modules.get("multiprocessing")
    if multiprocessing is not None:
        for process in multiprocessing.active_children():
            process.terminate()
    time.sleep(LAST_WORD)
    os._exit(code)


__all__ = ["leave_by"]
