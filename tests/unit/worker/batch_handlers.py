"""Batch handlers for workers in other processes. ``BATCH_URL`` names the store, and ``BATCH_LOG`` the log of calls."""

import json
import os
import signal
import time

from taskmq import App, Retry

app = App(os.environ.get("BATCH_URL", "memory://"), lease=float(os.environ.get("BATCH_LEASE", "30")))
KILLS = -1
time.sleep(float(os.environ.get("BATCH_IMPORT_SECONDS", "0")))


@app.batch(name="double", size=8, wait=0.2, retry=Retry(max_attempts=3, base=0.01, jitter=False))
def double(numbers: list[int]) -> list[int]:
    with open(os.environ["BATCH_LOG"], "a") as log:
        print(json.dumps(numbers), file=log)
    if KILLS in numbers:
        os.kill(os.getpid(), signal.SIGKILL)
    return [2 * number for number in numbers]
