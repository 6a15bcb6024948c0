"""Check that the memory of a worker with the processes pool levels off while it converts and runs an inbox's rows.

Each row has a new order of one of 1,000 customers. Finished tasks are kept for ten seconds. The memory of the worker
and of its children is printed after each tenth of the rows.

python -m bench.features.inbox_memory [STORE…] [ROWS]
"""

import os
import subprocess
import sys
import time
from pathlib import Path

from bench.features.inbox import Inbox, new_inbox
from bench.support.common import Median, memory, report
from bench.support.stores import NAMES, each_store
from bench.support.worker_processes import ROOT, own_memory
from taskmq import App

CUSTOMERS = 1000


def make_app() -> App:
    """Return the worker's app, whose settings are in the environment."""
    app = App()

    @app.task(
        name="ship",
        retention="10s",
        partition=lambda customer, **_: customer,
        ordered_by=lambda customer, parcel: f"{customer}/{parcel}",
    )
    def ship(customer: str, parcel: int) -> int:
        return parcel

    return app


def run_rows(inbox: Inbox, first: int) -> None:
    """Insert one row for each customer, and wait until their tasks have finished."""
    rows = (
        f"""('ship', '["customer{number}", {first + number}]', 'customer{number}')""" for number in range(CUSTOMERS)
    )
    inbox.sender.query(f"INSERT INTO inbox (handler, arguments, customer) VALUES {', '.join(rows)}")
    inbox.wait_until_empty()
    while (stats := inbox.app.queue("default").stats()).ready or stats.running:
        time.sleep(0.05)
    assert not stats.dead


def measure(store: str, row_count: int) -> None:
    """Print the rows of one store."""
    command = [sys.executable, "-m", "taskmq", "worker", "bench.features.inbox_memory:app", "--pool", "processes"]
    with new_inbox(store) as inbox:
        settings = {"TASKMQ_URL": inbox.app.config.url, "TASKMQ_INBOX": "inbox", "TASKMQ_INBOX_URL": inbox.url}
        with subprocess.Popen([*command, "--log-level", "error"], cwd=ROOT, env=os.environ | settings) as worker:
            try:
                for end in range(CUSTOMERS, row_count + 1, CUSTOMERS):
                    run_rows(inbox, end - CUSTOMERS)
                    if end * 10 % row_count < CUSTOMERS * 10:
                        files = Path(f"/proc/{worker.pid}/task").glob("*/children")
                        child_memory = sum(own_memory(int(pid)) for file in files for pid in file.read_text().split())
                        report(f"worker after {end:,} rows", NAMES[store], Median([own_memory(worker.pid)]), memory)
                        report(f"children after {end:,} rows", NAMES[store], Median([child_memory]), memory)
            finally:
                worker.terminate()


if __name__ == "__main__":
    each_store(measure, 300_000)
else:
    app = make_app()
