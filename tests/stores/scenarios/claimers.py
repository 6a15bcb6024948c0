"""Run concurrent claimers in threads and processes, and record when each held a task.

``peak_concurrency`` checks a limit from outside the store. A claimer is sure to hold a task from the return of its
claim until it calls settle. These intervals are measured on the machine's monotonic clock, which all processes share.
If the store enforces a limit exactly, the number of overlapping intervals can never exceed that limit.
"""

import gc
import multiprocessing
import os
import signal
import threading
import time
import warnings
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

from taskmq._stores.base import Claim, Settle, Settlement, Store
from taskmq._utils import system
from taskmq.outcome import Ack
from tests.stores.scenarios.kit import Kit

TIMEOUT = 60.0
CLAIMERS = 50
PROCESSES = 8

Job = Callable[[Store, Connection, int], None]
type Work[T] = Callable[[Store, int], T]
"""A function that one claimer runs. It receives the store and the claimer's number."""


def run_concurrently[T](count: int, job: Callable[[int], T]) -> list[T]:
    """Run the job in ``count`` threads that start together, and return the results in thread order."""
    barrier = threading.Barrier(count)

    def run(number: int) -> T:
        barrier.wait(TIMEOUT)
        return job(number)

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


def kill_self() -> None:
    """End this forked process without any cleanup, as a crash would."""
    os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def children(kit: Kit, count: int, job: Job) -> Iterator[list[Connection]]:
    """Fork ``count`` processes that each open a store and start the job together. Yield their pipes."""
    system.FORK.require()
    context = multiprocessing.get_context("fork")  # the factory may be a lambda, which cannot be pickled
    barrier = context.Barrier(count)

    def run(pipe: Connection, number: int) -> None:
        gc.freeze()  # do not finalize inherited objects: that may need a lock that a parent thread held at the fork
        store = kit.open()
        barrier.wait(TIMEOUT)
        job(store, pipe, number)
        store.close()

    pipes, processes = [], []
    for number in range(count):
        parent_end, theirs = context.Pipe()
        child = context.Process(target=run, args=(theirs, number), daemon=True)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", DeprecationWarning)  # the test runner's other threads are idle
            child.start()
        theirs.close()
        pipes.append(parent_end)
        processes.append(child)
    try:
        yield pipes
        for child in processes:
            child.join(TIMEOUT)
    finally:
        for child in processes:
            child.kill()
            child.join(TIMEOUT)
        for pipe in pipes:
            pipe.close()


def answer(pipe: Connection) -> Any:
    """Return the next value that a child process sends. Fail if none arrives before the timeout."""
    assert pipe.poll(TIMEOUT), "a child process did not reply in time"
    return pipe.recv()


def answers(kit: Kit, count: int, job: Job) -> list[Any]:
    """Run the job in ``count`` child processes and return the value that each sent, in process order."""
    with children(kit, count, job) as pipes:
        return [answer(pipe) for pipe in pipes]


# ── fifty claimers ──


def run_claimers[T](kit: Kit, work: Work[T]) -> list[T]:
    """Run ``work`` in 50 threads, in eight processes if store and platform allow, and return the results."""
    if not (kit.store.is_shared and system.FORK.available):
        return run_concurrently(CLAIMERS, lambda number: work(kit.store, number))

    def job(store: Store, pipe: Connection, number: int) -> None:
        claimer_numbers = range(number, CLAIMERS, PROCESSES)
        pipe.send(run_concurrently(len(claimer_numbers), lambda index: work(store, claimer_numbers[index])))

    return [result for process_results in answers(kit, PROCESSES, job) for result in process_results]


class Hold(NamedTuple):
    """The interval from a task's claim to its settle call, in nanoseconds of the monotonic clock."""

    task_id: str
    since: int
    until: int


def claim_and_settle(*queues: str, rounds: int = 5, limit: int = 2, depth: int = 1) -> Work[list[Hold]]:
    """Return work that claims repeatedly, keeping up to ``depth`` earlier batches in flight, and acknowledges all."""

    def work(store: Store, number: int) -> list[Hold]:
        params = Claim(queues=queues or ("q",), limit=limit, worker=f"w{number}")
        holds: list[Hold] = []
        hands: deque[tuple[int, list[Settlement]]] = deque()

        def settle() -> None:
            since, items = hands.popleft()
            until = time.monotonic_ns()
            assert all(store.settle(Settle(items=items))), "a claimed task was lost"
            holds.extend(Hold(item.delivery.id, since, until) for item in items)

        for _ in range(rounds):
            deliveries = store.claim(params).deliveries
            if deliveries:
                hands.append((time.monotonic_ns(), [Settlement(delivery, Ack()) for delivery in deliveries]))
            if hands and (not deliveries or len(hands) > depth):
                settle()
        while hands:
            settle()
        return holds

    return work


def peak_concurrency(holds: Iterable[Hold]) -> int:
    """Return the largest number of tasks that were claimed and not yet settled at the same time."""
    steps = [(hold.since, 1) for hold in holds] + [(hold.until, -1) for hold in holds]
    in_flight = peak = 0
    for _, step in sorted(steps):  # at equal timestamps, ends sort before starts
        in_flight += step
        peak = max(peak, in_flight)
    return peak


def each_once(holds: Iterable[Hold]) -> list[str]:
    """Return the ids of the held tasks, asserting that no task was held twice."""
    ids = [hold.task_id for hold in holds]
    assert len(ids) == len(set(ids)), "a task was run twice"
    return ids
