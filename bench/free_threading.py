"""Measure a CPU-bound handler in one and in two worker threads, and report whether the GIL is enabled.

    python -m bench.free_threading [URL]

Run it with free-threaded Python and with a regular one. The default store is in memory.
"""

import sys
import time
import uuid

from taskmq import App

TASKS = 4
ITERATIONS = 1_000_000
ROUNDS = 5


def spin() -> int:
    total = 0
    for number in range(ITERATIONS):
        total += number * number % 7
    return total


def measure(url: str, threads: int) -> float:
    """Return the tasks per second of the best round."""
    with App(url, namespace=f"bench-{uuid.uuid4().hex[:8]}") as app:
        task = app.task(spin)
        durations = []
        with app.worker(concurrency=threads):
            for _ in range(ROUNDS):
                start = time.perf_counter()
                for handle in [task.enqueue() for _ in range(TASKS)]:
                    handle.result(timeout=120)
                durations.append(time.perf_counter() - start)
        app.store.flush()
    return TASKS / min(durations)


def main() -> None:
    url = sys.argv[1] if len(sys.argv) > 1 else "memory://"
    one, two = measure(url, 1), measure(url, 2)
    gil = "on" if getattr(sys, "_is_gil_enabled", lambda: True)() else "off"
    print(f"GIL {gil}: {one:.1f} tasks/s in one thread, {two:.1f} in two ({two / one:.2f}×)")


if __name__ == "__main__":
    main()
