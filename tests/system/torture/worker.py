"""A worker process that logs its handlers' runs and the store's responses to their outcomes.

python -m tests.system.torture.worker URL FOLDER CLOCK LEASE
"""

import os
import sys
import threading
import time
from pathlib import Path
from typing import Any, cast

from tests.system.torture import clocks, long_tasks, workloads
from tests.system.torture.history import Journal
lazy from taskmq._stores.base import Claim, Claimed, Settle, Store

THREADS = 2
WORK = 0.05


class Witness:
    """Forwards every operation to the store and logs each settle."""

    def __init__(self, store: Store, journal: Journal) -> None:
        self._store = store
        self._journal = journal
        for name in dir(type(store)):  # isinstance() with a protocol does not call __getattr__
            if not name.startswith("_") and not hasattr(Witness, name) and callable(getattr(store, name)):
                setattr(self, name, getattr(store, name))

    def __getattr__(self, operation: str) -> Any:
        return getattr(self._store, operation)

    def settle(self, params: Settle) -> list[bool]:
        items = self._asks(params)
        return self._tells(items, self._store.settle(params))

    def settle_and_claim(self, settle: Settle, claim: Claim) -> tuple[list[bool], Claimed]:
        items = self._asks(settle)
        counted, claimed = self._store.settle_and_claim(settle, claim)
        return self._tells(items, counted), claimed

    def _asks(self, params: Settle) -> list[tuple[str, int]]:
        items = [(item.delivery.id, item.delivery.epoch) for item in params.items]
        retries = [type(item.outcome).__name__ == "Retry" for item in params.items]
        self._journal.tell("settle", thread=threading.get_ident(), items=items, retries=retries)
        return items

    def _tells(self, items: list[tuple[str, int]], counted: list[bool]) -> list[bool]:
        self._journal.tell("settled", thread=threading.get_ident(), items=items, counted=counted)
        return counted


def main(url: str, folder: str, clock: str, lease: str) -> int:
    """Work until a signal comes."""
    clocks.follow(Path(clock))
    from taskmq import App, Dead, Retry, current  # now, because it is to see the clock that can jump

    journal = Journal(Path(folder), f"worker-{os.getpid()}")
    app = App(url, lease=float(lease))
    app._store = cast("Store", Witness(app.store, journal))

    def work(ref: str, *results: Any) -> None:
        task = current()
        attempt_fields: dict[str, Any] = {
            "ref": ref,
            "task": task.task_id,
            "attempt": task.attempt,
            "epoch": task.epoch,
        }
        journal.tell("start", **attempt_fields)
        time.sleep(WORK)
        journal.tell("end", **attempt_fields)

    def fail(ref: str) -> None:
        work(ref)
        raise Dead("planned")

    def expand(ref: str) -> Any:
        work(ref)
        return app.ref("work.plain", queue=workloads.QUEUES[0]).step(f"{ref}.child")

    def tick(schedule: str) -> None:
        task = current()
        assert task.tick is not None
        journal.tell("tick", schedule=schedule, second=round(task.tick.timestamp()), task=task.task_id)

    retry = Retry(max_attempts=20)
    for queue in ("orders", "plain", *(workloads.QUEUES if set(workloads.chosen()) - {"checkpoints"} else ())):
        app.task(name=f"work.{queue}", queue=queue, retry=retry)(work)
    for handler in (fail, expand, tick):
        app.task(name=f"work.{handler.__name__}", queue="plain", retry=retry)(handler)
    long_tasks.add_handlers(app, url, journal, retry, with_credits="credits" in workloads.chosen())
    return app.run_worker(concurrency=THREADS)


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
