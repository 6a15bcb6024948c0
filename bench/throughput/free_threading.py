"""Measure a CPU-bound handler in one and in two worker threads, and report whether the GIL is enabled.

    python -m bench.throughput.free_threading [URL]

Run it on Linux with free-threaded Python. The default store is in memory. Throughput needs two idle cores. The share of
time that handlers spend blocked, which is their wait for the GIL, depends much less on other programs.
"""

import sys
import time
import uuid
from pathlib import Path

from taskmq import App

TASKS = 4
ITERATIONS = 300_000
ROUNDS = 40


def runnable_seconds() -> float:
    """Return how long this thread has run or waited for a processor."""
    return time.thread_time() + int(Path("/proc/thread-self/schedstat").read_text().split()[1]) / 1e9


def spin() -> tuple[float, float]:
    """Compute for a while, and return the elapsed and the runnable seconds."""
    runnable, start, total = runnable_seconds(), time.perf_counter(), 0
    for number in range(ITERATIONS):
        total += number * number % 7
    return time.perf_counter() - start, runnable_seconds() - runnable


def measure(url: str, threads: int) -> str:
    """Describe the throughput of the best round, and the share of all handler time spent blocked."""
    with App(url, namespace=f"bench-{uuid.uuid4().hex[:8]}") as app:
        task = app.task(spin)
        durations, results = [], []
        with app.worker(concurrency=threads):
            for _ in range(ROUNDS):
                start = time.perf_counter()
                results += [handle.result(timeout=120) for handle in [task.enqueue() for _ in range(TASKS)]]
                durations.append(time.perf_counter() - start)
        app.store.flush()
    elapsed, runnable = map(sum, zip(*results, strict=True))
    return f"{TASKS / min(durations):.0f} tasks/s, blocked {max(0, 1 - runnable / elapsed):.0%}"


def main() -> None:
    url = sys.argv[1] if len(sys.argv) > 1 else "memory://"
    one_thread, two = measure(url, 1), measure(url, 2)
    gil = "on" if getattr(sys, "_is_gil_enabled", lambda: True)() else "off"
    print(f"GIL {gil}; one thread: {one_thread}; two threads: {two}")


if __name__ == "__main__":
    main()
