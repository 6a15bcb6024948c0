"""Check that a workflow's callback runs once, after all members, while a worker is killed every three seconds.

Three processes run empty members, and one of them gets SIGKILL every three seconds. A fourth process runs the callback.
When the callback starts, every member must have finished.

python -m bench.workflow_kills [STORE…] [MEMBERS]
"""

from __future__ import annotations

import itertools
import multiprocessing
import time
from typing import Any

from bench.stores import each_store, new_url
from taskmq import App, Retry, ended
from taskmq.handle import Handle

WORKERS, EVERY = 3, 3.0
LEASE = 5.0
"""Seconds until other workers get the tasks of a killed worker."""
UNFINISHED = ("WAITING", "SCHEDULED", "QUEUED", "RUNNING", "RETRYING")


def shop(url: str) -> App:
    """Return the app that all processes use."""
    app = App(url, lease=LEASE, defaults="1.3")

    @app.task(name="member", queue="members", retry=Retry(max_attempts=100))
    def member(number: int) -> None:
        pass

    return app


def work(url: str) -> None:
    """Run members until the process is killed."""
    with shop(url) as app, app.worker(queues=["members"], concurrency=4):
        time.sleep(3600)


def run(url: str, members: int) -> str:
    """Run the workflow, and return the result."""
    context = multiprocessing.get_context("spawn")
    started = time.monotonic()
    calls: list[int] = []
    with shop(url) as app:

        @app.task(name="callback", queue="last")
        def callback() -> int:
            calls.append(len([*itertools.islice(app.tasks(handler="member", state=UNFINISHED), 10)]))
            return len(calls)

        batch: list[Any] = [app.handlers["member"].step(number) for number in range(members)]
        workflow: Handle[int] = app.start(callback.using(after=ended(*batch)).step())
        stored = time.monotonic() - started
        team = [context.Process(target=work, args=(url,), daemon=True) for _ in range(WORKERS)]
        for process in team:
            process.start()
        kills = 0
        with app.worker(queues=["last"]):
            while not workflow.state().terminal:
                time.sleep(EVERY)
                team[kills % WORKERS].kill()
                team[kills % WORKERS] = context.Process(target=work, args=(url,), daemon=True)
                team[kills % WORKERS].start()
                kills += 1
            took = time.monotonic() - started - stored
            time.sleep(LEASE + 1)
        for process in team:
            process.kill()
            process.join()
        good = calls == [0] and workflow.result() == 1
    return (
        f"{members:,} members stored in {stored:.0f} s, ended in {took:.0f} s with {kills} kills: "
        f"{'one callback, after the last member' if good else f'WRONG, callbacks saw unfinished members: {calls}'}"
    )


def measure(store: str, members: int) -> None:
    """Print one line for the store."""
    print(f"{store}: {run(new_url(store), members)}", flush=True)


if __name__ == "__main__":
    each_store(measure, 100_000)
