"""Start threads without the running task's context variables, on every build of Python.

With ``thread_inherit_context``, which free-threaded builds set, a thread copies the context of the code that starts it.
A pool's thread would then act for the task that happened to create it, and enqueue for that task's customer.
"""

import sys
import threading
from contextvars import Context, copy_context
from functools import cache, wraps

from taskmq._handlers.running import current_context


@cache
def keep_tasks_out_of_new_threads() -> None:
    """Make a task's new threads inherit only other libraries' variables, unless they get a ``context``."""
    if not sys.flags.thread_inherit_context:
        return
    start = threading.Thread.start

    @wraps(start)
    def start_without_task(thread: threading.Thread) -> None:
        if current_context.get(None) is None:
            return start(thread)
        context = Context()
        for variable, value in copy_context().items():
            if not variable.name.startswith("taskmq"):
                context.run(variable.set, value)
        return context.run(start, thread)

    threading.Thread.start = start_without_task  # type: ignore[method-assign, assignment]
