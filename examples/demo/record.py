"""The shop's app with hooks that record when each attempt ran, and in which worker slot."""

import json
import os
import threading
import time
from contextvars import ContextVar

from examples.demo.shop import app
from taskmq import Context
from taskmq.outcome import Outcome

# Each worker has its own file, because concurrent appends overwrite each other on Windows.
_file = open(os.environ["DEMO_RECORD"], "ab", buffering=0)  # noqa: SIM115
_started_at: ContextVar[float] = ContextVar("started_at")


@app.on("before_run")
def record_start(context: Context) -> None:
    _started_at.set(time.time())


@app.on("after_run")
def record_end(context: Context, outcome: Outcome) -> None:
    record = [f"{os.getpid()}/{threading.get_ident()}", context.task_id, _started_at.get(), time.time()]
    _file.write(json.dumps(record).encode() + b"\n")
