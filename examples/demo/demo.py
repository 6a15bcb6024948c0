"""Run one workload on real workers, without and with customers. Then compare the waits, and draw both runs.

    make demo        or        python -m examples.demo.demo [--out DIR]

The exit code is 1 if a promise was broken.
"""

import argparse
import os
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from pathlib import Path

from examples.demo.picture import draw
from examples.demo.results import SLOT_COUNT, Run, compare, read_run
from examples.demo.shop import FLOOD_SIZE, STEPS
from taskmq import App

ROOT = Path(__file__).parents[2]
WORKER_COUNT = 2
TIMEOUT = 40.0


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.demo.demo", description=__doc__.split("\n")[0])
    parser.add_argument("--out", metavar="DIR", type=Path, default=Path("build/demo"), help="[build/demo]")
    folder = parser.parse_args().out.resolve()
    folder.mkdir(parents=True, exist_ok=True)
    print(f"One customer enqueues {FLOOD_SIZE} parcels. Three small customers then enqueue one parcel each.")
    print(f"{WORKER_COUNT} workers with {SLOT_COUNT} slots in all run this twice on SQLite, in about 10 seconds.\n")
    runs = [run_workload(folder, with_customers=with_customers) for with_customers in (False, True)]
    print(*compare(runs), "", sep="\n")
    faults = [f"FAULT: {run.title}: {fault}" for run in runs for fault in run.find_faults()]
    print(*faults or [f"The steps of each parcel ran in sequence: {', '.join(STEPS)}."], sep="\n")
    print("The second run differs only by partition=customer, in examples/demo/shop.py.")
    picture = folder / "timeline.svg"
    picture.write_text(draw(runs), encoding="utf-8")
    print(f"\nA picture of both runs: {picture.as_uri()}\n")
    print_next_commands(folder / "shop.db")
    return 1 if faults else 0


def run_workload(folder: Path, *, with_customers: bool) -> Run:
    """Run the shop on an empty store until every task has finished."""
    record_files, log_file = (
        [folder / f"record-{number}.jsonl" for number in range(WORKER_COUNT)],
        folder / "workers.log",
    )
    for old_file in (*folder.glob("shop.db*"), *record_files):
        old_file.unlink(missing_ok=True)
    environment = os.environ | {"TASKMQ_URL": f"sqlite:///{folder / 'shop.db'}"}
    worker_command = [sys.executable, "-m", "taskmq", "worker", "examples.demo.record:app"]
    worker_command += ["--concurrency", str(SLOT_COUNT // WORKER_COUNT)]
    with App(environment["TASKMQ_URL"]) as app, log_file.open("wb") as log, ExitStack() as stack:
        workers = []
        for file in record_files:
            worker = subprocess.Popen(
                worker_command, cwd=ROOT, env=environment | {"DEMO_RECORD": str(file)}, stderr=log
            )
            workers.append(stack.enter_context(worker))
            stack.callback(worker.terminate)
        wait_until(lambda: len(app.workers()) == WORKER_COUNT, workers, log_file)
        options = ["--with-customers"] if with_customers else []
        subprocess.run([sys.executable, "-m", "examples.demo.shop", *options], cwd=ROOT, env=environment, check=True)
        wait_until(lambda: all(task.state.terminal for task in app.tasks()), workers, log_file)
        return read_run(app, record_files, has_customers=with_customers)


def wait_until(condition: Callable[[], bool], workers: Sequence[subprocess.Popen[bytes]], log_file: Path) -> None:
    """Poll a condition. Exit if a worker ends or the timeout passes."""
    deadline = time.monotonic() + TIMEOUT
    while not condition():
        for worker in workers:
            if worker.poll() is not None:
                sys.exit(f"a worker ended with code {worker.returncode}: see {log_file}")
        if time.monotonic() > deadline:
            sys.exit(f"the demo has not finished after {TIMEOUT:.0f} s: see {log_file}")
        time.sleep(0.2)


def print_next_commands(database: Path) -> None:
    """Print commands that inspect the second run."""
    program, path = (
        os.path.relpath(file) if file.is_relative_to(Path.cwd()) else file
        for file in (Path(sys.executable).with_name("taskmq"), database)
    )
    print("What to try next:")
    for arguments in ("web", "status", "failed list", "task list --partition bolt"):
        print(f"  {program} {arguments} --url sqlite:///{path}")


if __name__ == "__main__":
    sys.exit(main())
