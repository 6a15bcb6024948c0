"""Give a forked child the hooks that libraries expect: after-fork functions at its start, exit functions at its end."""

from __future__ import annotations

import atexit
import os
import shutil
import sys
import weakref

_PROCESS_PACKAGES = ("multiprocessing", "billiard")


def drop_exit_functions(*, owns_process: bool) -> None:
    """In a fork of the worker, unregister the exit functions that must run only once.

    The others flush buffers, and run in each child as if it had imported the app. In an embedded worker, all belong to
    the surrounding program.
    """
    if not owns_process:
        atexit._clear()
        return
    for delete_file in (os.remove, os.unlink, os.rmdir, shutil.rmtree):
        atexit.unregister(delete_file)
    for finalizer in list(vars(weakref.finalize)["_registry"]):  # such as that of a TemporaryDirectory
        finalizer.atexit = False


def run_after_fork_hooks() -> None:
    """Call the functions of ``register_after_fork``, as ``multiprocessing`` and Celery's pool do in a new process."""
    for package in _PROCESS_PACKAGES:
        if (util := sys.modules.get(f"{package}.util")) is not None:
            vars(sys.modules[f"{package}.process"])["_children"] = set()
            util._finalizer_registry.clear()
            util._run_after_forkers()
