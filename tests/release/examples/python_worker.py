"""The handlers of examples/node-worker in Python, for the same checks. Arguments: queues."""

import sys
import time

from taskmq.client import Client, Execution, Worker


def greet(execution: Execution) -> str:
    """A result."""
    return f"Hello {execution.payload}!"


def wait(execution: Execution) -> str:
    """Sleep for the given milliseconds, unless the task is cancelled."""
    end = time.monotonic() + execution.payload / 1000
    while time.monotonic() < end and not execution.cancelled:
        time.sleep(0.01)
    if execution.cancelled:
        raise InterruptedError
    return "waited"


def join(execution: Execution) -> str:
    """Join the positional arguments with a keyword argument."""
    separator: str = (execution.task.kwargs or {}).get("separator", " ")
    return separator.join(execution.task.args or [])


def fail(_: Execution) -> None:
    """An error."""
    raise TypeError("as it should")


if __name__ == "__main__":
    with Client() as api:
        worker = Worker(api, sys.argv[1:], capacity=10, handlers={"greet": greet, "wait": wait, "fail": fail})
        worker.handler("join", arguments=True)(join)
        worker.run()
