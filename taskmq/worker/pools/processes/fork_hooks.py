"""Give a forked child the hooks that libraries expect: after-fork functions at its start, exit functions at its end."""

from __future__ import annotations

import atexit
import sys
import weakref
from typing import Any

_PROCESS_PACKAGES = ("multiprocessing", "billiard")
_CLEANUP_EVENTS = frozenset({"os.remove", "os.rmdir", "shutil.rmtree", "os.kill", "os.killpg"})
"""The audit events of the calls that delete a file or signal a process."""


class _CleanupDenied(PermissionError):
    """An inherited exit function has tried to remove something that the other children may still need."""


def drop_exit_functions(*, owns_process: bool) -> None:
    """In a fork of the worker, disable the inherited finalizers.

    The app's exit functions stay, so that each child flushes its buffers. In an embedded worker, they belong to the
    surrounding program and are dropped too.
    """
    if not owns_process:
        atexit._clear()
    for finalizer in list(vars(weakref.finalize)["_registry"]):  # such as that of a TemporaryDirectory
        finalizer.atexit = False


def restrict_inherited_exit_functions() -> None:
    """In a new child, keep the inherited exit functions from deleting files and from signalling processes.

    Exit functions run in reverse order, so those that the child registers later are not restricted. The worker runs the
    inherited ones without this restriction when it exits.
    """
    atexit.register(_deny_cleanup)
    # These functions are inherited too, but by now they cover only the child's own objects.
    atexit.register(weakref.finalize._exitfunc)  # type: ignore[attr-defined]
    for package in _PROCESS_PACKAGES:
        if (util := sys.modules.get(f"{package}.util")) is not None:
            atexit.register(util._exit_function)


def _deny_cleanup() -> None:
    report_error = sys.unraisablehook

    def deny(event: str, arguments: tuple[Any, ...]) -> None:
        if event in _CLEANUP_EVENTS:
            raise _CleanupDenied(f"a forked child leaves {event}({arguments[0]!r}) to its worker")

    sys.unraisablehook = lambda error: None if error.exc_type is _CleanupDenied else report_error(error)
    sys.addaudithook(deny)


def run_after_fork_hooks() -> None:
    """Call the functions of ``register_after_fork``, as ``multiprocessing`` and Celery's pool do in a new process."""
    for package in _PROCESS_PACKAGES:
        if (util := sys.modules.get(f"{package}.util")) is not None:
            sys.modules[f"{package}.process"]._children.clear()
            util._finalizer_registry.clear()
            util._run_after_forkers()
