"""A worker: start, stop, drain. State and wiring only; the work is done by the threads it starts.

::

            store                          store                      store
              ▲ settle + reserve             ▲ wait                     ▲ extend, heartbeat
              │ in one exchange              │                          │
    main    FETCH ◄──── there may be work ─ WAITER                    HEARTBEAT     UPKEEP
   signals    │   ▲                                                     │ reads
              ▼   │ outcomes                                            ▼
            the queue: ten priority deques,parked locks             the ledger: all jobs in hand
              ▼   │
            POOL: N handler threads, or solo: the fetch thread itself

How it stops, and why in this order
-----------------------------------

1. *Stop reserving.* No new work may come in, or there is no end. The waiter is told and not joined: it may be blocked
   for a second, and it cannot do harm.
2. *Hand back what is held*, from the tail, in one settle, at once: other workers start it immediately instead of after
   a lease. From the tail, so that at no moment a later task stands in line while an earlier one is still here.
3. *Let running tasks go on* for ``grace`` seconds. The heartbeat stays alive all the while, otherwise leases end
   during a long grace and the tasks run twice.
4. *Settle what ends*, until nothing runs. Each settle is acknowledged before anything is closed.
5. *Grace over:* running tasks are told to stop (``current().cancelled``; coroutines are cancelled), and have a last
   moment to. What still runs then is given back: another worker runs it next, and the attempt is not counted
   (``failure.after_shutdown`` has the exceptions). Waiting for its lease could block an ordered partition for half a
   minute. A late result is discarded.
6. *Stop the handlers, then the heartbeat, then forget the worker's row*; exit code 0. Only now is nothing left that
   would need a lease, and only now is the worker gone for operators, too.

A second signal makes grace end now, so it goes to 5. Handler threads are daemons: a stuck one cannot block the exit.

When one of the worker's own threads dies of an unexpected exception, a worker that went on would be half alive: without
a heartbeat tasks run twice, without fetching nothing runs and nobody notices. So it stops in the same order, says why,
and ``run`` returns 1 (``join`` raises).
"""

from __future__ import annotations

import logging
import os
import socket
import sys
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from dataclasses import replace
from threading import Event, Lock, Thread
from time import time_ns
from types import TracebackType
from typing import TYPE_CHECKING

from taskmq import __version__
from taskmq._config.sources import complete
from taskmq._handlers.context import about_to_block
from taskmq._utils.clock import monotonic
from taskmq._utils.durations import Duration, seconds
from taskmq._utils.validation import covers
from taskmq._workflows.runtime import ROOT
from taskmq.errors import ConfigError, TaskMQError, TransportError
from taskmq.logs import mark_records
from taskmq.queue import QueueConfig
from taskmq.transport.base import Store, WorkerInfo
from taskmq.transport.queue_config import set_queues
from taskmq.transport.reconnect import check_writable
from taskmq.transport.reordering import ORDER_KEPT, ORDER_SETTINGS
from taskmq.transport.scheduling import keeps_schedules, scheduling
from taskmq.worker.auto_reset_event import AutoResetEvent
from taskmq.worker.backoff import FAILURES, Trouble
from taskmq.worker.blocking_guard import Waits
from taskmq.worker.counters import Meter
from taskmq.worker.executor import Executor
from taskmq.worker.fetch import Fetch
from taskmq.worker.health import Health, app_label, name_label
from taskmq.worker.heartbeat import Heartbeat
from taskmq.worker.interpreter import SWITCH_INTERVAL, print_by_line, switching
from taskmq.worker.local_queue import LocalQueue
from taskmq.worker.loop import LoopThread
from taskmq.worker.maintenance import Maintenance
from taskmq.worker.options import MAX_GRACE, check_options, unenforced_timeouts
from taskmq.worker.os_signals import SignalWaiter
from taskmq.worker.outcome_buffer import Settling
from taskmq.worker.pools import Pool
from taskmq.worker.pools.processes.app_loader import find_home, refuse_inside
from taskmq.worker.progress import News
from taskmq.worker.scheduler import Ticks
from taskmq.worker.shutdown import Shutdown
from taskmq.worker.startup import wait_for
from taskmq.worker.stats import Stats
from taskmq.worker.subscription import Subscription
from taskmq.worker.threads import Services
from taskmq.worker.unhandled import Left
from taskmq.worker.waiter import Waiter

if TYPE_CHECKING:
    from taskmq.app import App
    from taskmq.worker.pools.processes.protocol import Hello

log = logging.getLogger("taskmq.worker")

JOIN = 1.0
"""Seconds to wait for each service thread at the end; a store that hangs must not hold up the exit."""
HANGING = 10.0
"""Seconds beyond the end of grace after which ``run`` returns although the store has not."""


class Worker:
    """Runs tasks of ``app``. What is not given comes from ``TASKMQ_POOL``… or ``[tool.taskmq]``, as for ``Config``.

    ``queues``       names, or text like ``"a,b"``; None: the queues of all handlers. In ``"api.*"`` the star stands for
                     any text, and queues that appear later are found within a second. ``"b=3"`` also gives b its weight
                     in the store, as a seed of ``Config.queues`` would
    ``concurrency``  how many tasks at once, 1 to 1000; None: a few more than CPUs, 1 for solo, 100 for asyncio, CPUs
                     for processes
    ``pool``         ``"threads"``, ``"solo"``, ``"asyncio"`` or ``"processes"``
    ``prefetch``     ``"auto"``: about 20 ms of work; or how many to hold beyond the running ones, 0 to 1000
    ``grace``        how long running tasks may go on when it stops; None: the app's
    ``name``         its id among the workers; None: made of host, process and chance
    ``apply_config`` set the queues in the store as the app and ``queues`` have them, instead of reporting what differs
    ``max_tasks_per_child`` and ``max_memory_per_child`` (MiB) of pool processes: a child is replaced after so many
                     tasks, or when it has so much in memory
    ``import_as``    ``"module:attribute"`` under which the children of pool processes import the app; None: looked for

    ``run`` blocks until a signal comes. Embedded, use it as a context manager or call ``start`` and ``stop``.
    Raises InvalidArgument for an option outside its range.
    """

    def __init__(
        self,
        app: App,
        queues: str | Iterable[str] | None = None,
        concurrency: int | None = None,
        pool: str | None = None,
        prefetch: int | str | None = None,
        grace: Duration | None = None,
        name: str | None = None,
        *,
        apply_config: bool | None = None,
        max_tasks_per_child: int | None = None,
        max_memory_per_child: int | None = None,
        import_as: str | None = None,
    ) -> None:
        self.app = app
        self.options = check_options(
            default_queues=(task.queue for task in app.handlers.values()),
            grace=app.config.grace if grace is None else grace,
            lease=round(app.config.lease_s * 1e6),
            **complete(
                name=name,
                queues=queues,
                concurrency=concurrency,
                pool=pool,
                prefetch=prefetch,
                max_tasks_per_child=max_tasks_per_child,
                max_memory_per_child=max_memory_per_child,
            ),
        )
        self._apply_config, self._import_as = complete(apply_config=apply_config, import_as=import_as).values()
        self.name = self.options.name
        self._stats = Stats()
        self._trouble = Trouble()
        self._loop = LoopThread()
        self._news = News()
        waits = Waits(self.name, self.options.queues, self._loop)
        self._executor = Executor(app, self._loop, report=self._news.tell, host=waits)
        self._queue = LocalQueue(self.options.concurrency)
        self._left = Left(self.name, app.handlers)
        self._settling = Settling(self._queue, self._stats, self._left)
        self._pool = self._make_pool()
        self._shutdown = Shutdown(self._queue, self._settling, self._pool, self.options.grace)
        self._services = Services(self.name, self._ask_after_failure)
        self._threads: list[Thread] = []
        self._started_at = 0
        self._starting = Lock()
        self._ending = Lock()
        self._finished = Event()
        self._signals = SignalWaiter(self._shutdown.ask, lambda: self._shutdown.ask(0.0))

    def __repr__(self) -> str:
        return f"<Worker {self.name}>"

    @property
    def meter(self) -> Meter:
        """How its attempts ended, how long they ran and had waited."""
        return self._settling.meter

    @property
    def running(self) -> int:
        """How many tasks run."""
        return sum(job is not None for job in self._queue.running)

    @property
    def store_errors(self) -> int:
        """How many exchanges with the store have failed."""
        return self._trouble.failures

    @property
    def stats(self) -> Stats:
        """What it has done so far."""
        return self._stats

    # ── embedded ──

    def start(self) -> None:
        """Start working, in threads; returns at once. A worker can be started once.

        Raises ConfigError or TransportError when the app's store cannot be opened or refuses this worker, and
        ConfigError when the children of pool processes could not import the app.
        """
        self._start(lambda: self.app.store)

    def _start(self, open_store: Callable[[], Store | None]) -> None:
        with self._starting:
            if self._started_at or self._finished.is_set():
                raise TaskMQError(f"worker {self.name} has been started or stopped before: make another one")
            refuse_inside()
            if self.options.pool == "processes":
                self._home = find_home(self.app, self._import_as)
            mark_records()
            self._say_who()
            store = open_store()
            if store is None:
                log.info("worker %s has stopped before there was a store", self.name)
                self._finished.set()
                return
            if self.app.declared:
                scheduling(store)  # or say that it keeps none
            self._schedules = {name: define() for name, define in self.app.declared.items()}
            self._started_at = time_ns() // 1000
        self._configure(store, [*self.app.config.queues, *(name for name in self.options.weights if "*" not in name)])
        self._warn(store)
        self._wire(store)
        self._introduce()
        self.app.hooks.fire("worker_start", self, run=self._loop.run)
        try:
            self._launch()
        except BaseException:  # there are no more threads to be had: end those that did start
            self._shutdown.ask(0.0)
            self._end()
            raise

    def stop(self, grace: Duration | None = None) -> None:
        """Stop in the order told above and wait for the end; ``grace`` overrides the worker's own.

        Raises what one of its threads has died of, if one has.
        """
        self.ask_to_stop(grace)
        self.join()

    def ask_to_stop(self, grace: Duration | None = None) -> None:
        """Begin to stop and return at once. Asking again can only shorten the grace."""
        self._shutdown.ask(None if grace is None else seconds("grace", grace, 0.0, MAX_GRACE))
        self._signals.ring()
        if not self._started_at:
            self._finished.set()

    def join(self, timeout: float | None = None) -> bool:
        """Wait until it has stopped; False when the timeout (in seconds) is over before.

        Raises what one of its threads has died of, if one has.
        """
        if not self._finished.is_set():
            about_to_block("waiting for a worker", "worker.ask_to_stop() returns at once")
        ended = self._finished.wait(timeout)
        if ended and self._services.failure is not None:
            raise self._services.failure
        return ended

    def drain(self, timeout: float | None = None) -> bool:
        """Work until the queues have nothing ready and nothing is in hand; True then, False when time is over.

        Tasks due later do not count. Raises what one of the worker's threads has died of, if one has.
        """
        if not self._started_at:
            raise TaskMQError(f"worker {self.name} has not been started: use it in a with statement, or call start()")
        about_to_block("drain()", "call it outside of handlers")
        event = AutoResetEvent()
        self._fetch.ask_drained(event)
        deadline = None if timeout is None else monotonic() + timeout
        while not self._finished.is_set():
            left = 0.5 if deadline is None else min(0.5, deadline - monotonic())
            if event.wait(left):
                return True
            if deadline is not None and monotonic() >= deadline:
                return False
        self.join()
        return False

    def __enter__(self) -> Worker:
        self.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            self.stop()
        except BaseException:
            if error is None:
                raise

    # ── as a process ──

    def run(self) -> int:
        """Work until SIGTERM or SIGINT, then stop; the second signal ends now. Returns the exit code: 0, or 1 when one
        of the worker's threads has died.

        While the store cannot be reached or refuses it, it waits. Raises ConfigError for what no operator can mend
        meanwhile.
        """
        print_by_line()
        # Probes are answered before the first handler runs: what that forks would keep a half-made socket open.
        with self._signals as signals, switching(SWITCH_INTERVAL), Health(self._ask_store, self._labels()):
            self._start(lambda: wait_for(self._reach_store, signals, lambda: self._shutdown.asked))
            while not self._finished.is_set():
                signals.wait(self._patience())
                if monotonic() > self._shutdown.latest_end + HANGING:
                    log.critical("worker %s: the store hangs; leaving without its answer", self.name)
                    return 1
        return 0 if self._services.failure is None else 1

    @property
    def latest_end(self) -> float:
        """When it must have ended (monotonic), once it was told to stop; infinite before."""
        return self._shutdown.latest_end

    def _labels(self) -> list[str]:
        """Return the labels by which ``taskmq health`` selects this worker."""
        labels = [name_label(self.name)]
        with suppress(ConfigError):  # no module has this app
            labels.append(app_label(self._import_as or ":".join(find_home(self.app, None).app)))
        return labels

    def _patience(self) -> float | None:
        """How long to sleep before looking whether the store hangs; for ever until a stop is asked for."""
        return 0.5 if self._shutdown.asked else None

    # ── inside ──

    def _reach_store(self) -> Store:
        """The store, once this worker may write into it."""
        store = self.app.store
        check_writable(store)
        return store

    def _ask_store(self) -> None:
        """Raise what keeps this worker from work."""
        if not self._threads:
            raise TaskMQError("the worker starts, or waits for its store to do so")
        self._store.workers()

    def _make_pool(self) -> Pool:
        """Each pool is imported by those who use it: asyncio alone costs 35 ms."""
        if self.options.pool == "asyncio":
            from taskmq.worker.pools.asyncio import AsyncioPool

            return AsyncioPool(self._queue, self._executor, self._loop)
        if self.options.pool == "solo":
            from taskmq.worker.pools.solo import SoloPool

            return SoloPool(self._queue, self._executor)
        if self.options.pool == "processes":
            from taskmq.worker.pools.processes.pool import ProcessesPool

            options = self.options
            return ProcessesPool(
                self._queue, self._executor, self._hello, self._news, options.max_tasks, options.max_memory
            )
        from taskmq.worker.pools.threads import ThreadsPool

        return ThreadsPool(self._queue, self._executor)

    def _wire(self, store: Store) -> None:
        options, trouble = self.options, self._trouble
        self._store = store
        self._subscription = Subscription(store, options.queues, lambda names: self._configure(store, names))
        self._waiter = Waiter(store, lambda: self._subscription.queues, self._queue.wake, trouble)
        self._heartbeat = Heartbeat(
            store, self._settling.ledger, self._pool, self._row, options.lease, self._news, trouble
        )
        self._maintenance = Maintenance(store, self.name, trouble)
        self._digests = {name: definition.digest() for name, definition in self._schedules.items()}
        self._digests |= self.app.created_on_import
        self._ticks = Ticks(
            store, self._schedules, self._row, options.lease, lambda: self._maintenance.right.mine, trouble
        )
        self._fetch = Fetch(
            store,
            self._queue,
            self._settling,
            self._shutdown,
            self._waiter,
            self._subscription,
            options,
            self._news,
            trouble,
        )
        self._fetch.on_lease = self._heartbeat.notice

    def _launch(self) -> None:
        start = self._services.start
        self._pool.start(self._services, self._fetch, self._end)
        self._threads = [
            start("heartbeat", self._heartbeat.run),
            start("waiter", self._waiter.run),
            start("upkeep", self._maintenance.run),
        ]
        if keeps_schedules(self._store):
            self._threads.append(start("ticks", self._ticks.run))
        start("fetch", self._work)

    def _introduce(self) -> None:
        """Raise the ConfigError of a store that refuses this worker, before it starts anything; all else is for the
        heartbeat.
        """
        try:
            self._heartbeat.introduce()
        except ConfigError:
            self._finished.set()
            raise
        except Exception:
            log.debug("worker %s: the store does not take its row yet", self.name, exc_info=True)

    def _work(self) -> None:
        """The life of the fetch thread."""
        try:
            self._pool.serve(self._fetch)
        except BaseException as error:  # the guard would come too late: the end is prepared here
            self._services.failed("fetch", error)
        self._end()

    def _end(self) -> None:
        """What comes after the fetch loop, once. On a thread of the worker, so that one nobody waits for ends, too."""
        if not self._ending.acquire(blocking=False):
            return
        try:
            self._finish()
        finally:
            self._finished.set()
            self._signals.ring()

    def _ask_after_failure(self) -> None:
        """Stop while leases still hold, even if it was the heartbeat that died."""
        self._shutdown.ask(min(self.options.grace, self.options.lease / 2e6))

    def _finish(self) -> None:
        """Step 6: nothing runs that would need a lease any more."""
        self._queue.close()
        with suppress(*FAILURES):
            self._waiter.stop()
        self._heartbeat.stop()
        self._maintenance.stop()
        self._ticks.stop()
        deadline = monotonic() + JOIN
        for thread in self._threads:
            thread.join(max(0.0, deadline - monotonic()))
        self._pool.stop()
        self._pool.report_abandoned(self._shutdown.abandoned, self._loop.run)
        with suppress(*FAILURES):
            self._store.forget(self.name)
        self.app.hooks.fire("worker_stop", self, run=self._loop.run)
        self._loop.stop(JOIN)
        log.info("worker %s has stopped: %s", self.name, self._stats)

    def _hello(self) -> Hello:
        """What a child process is told first."""
        from taskmq.worker.logs import format_in_use
        from taskmq.worker.pools.processes.protocol import Hello

        path = [entry for entry in sys.path if isinstance(entry, str)]
        level = logging.getLogger("taskmq").getEffectiveLevel()
        queues, max_memory = self.options.queues, self.options.max_memory
        return Hello(path, list(sys.argv), self._home, level, self.name, queues, format_in_use(), max_memory)

    def _configure(self, store: Store, names: Collection[str]) -> None:
        """Set these queues as the app has them, and with the weights that the worker was given.

        What an operator has set since is reported: it survives a deployment.
        """
        queues = {name: config for name, config in self.app.config.queues.items() if name in names}
        try:
            for name in names:
                weight = self.options.weight(name)
                if weight is not None:
                    queues[name] = replace(queues.get(name) or _config_in(store, name), weight=weight)
            differences = set_queues(store, queues, force=self._apply_config)
        except TransportError as error:
            log.warning("the store fails (%s): whether the queues' settings are the app's is not known", error)
            return
        for queue, setting, stored, wanted, held in differences:
            if held and setting in ORDER_SETTINGS:
                log.warning("queue %s: %s stays %r, the app has %r: %s", queue, setting, stored, wanted, ORDER_KEPT)
            elif held:
                text = "queue %s: %s is %r in the store, set by an operator, and %r in the app; --apply-config sets it"
                log.warning(text, queue, setting, stored, wanted)
            else:
                log.info("queue %s: %s was %r and is %r now, as in the app", queue, setting, stored, wanted)

    def _say_who(self) -> None:
        """The first line of its log."""
        options = self.options
        log.info(
            "worker %s: store %s, namespace %s, queues %s, pool %s, concurrency %d, prefetch %s, taskmq %s",
            self.name,
            self.app.config.safe_url,
            self.app.config.namespace,
            ",".join(options.queues),
            options.pool,
            options.concurrency,
            "auto" if options.prefetch is None else options.prefetch,
            __version__,
        )
        log.info("handlers: %s", ", ".join(sorted(self.app.handlers)) or "none")

    def _warn(self, store: Store) -> None:
        """What the queues leave out, what this pool cannot do for these handlers, and this store not for this pool."""
        pool = self.options.pool
        tasks = dict.fromkeys(self.app.handlers.values())
        queues = sorted({task.queue for task in tasks})
        if queues and not any(covers(self.options.queues, queue) for queue in queues):
            text = "no handler has a queue that this worker serves, %s: theirs are %s; only using(queue=…) sends it any"
            log.warning(text, ",".join(self.options.queues), ",".join(queues))
        for task in tasks:
            if task.pool is not None and task.pool != pool:
                log.warning("handler %s asks for pool %s; this worker runs %s", task.name, task.pool, pool)
        handlers = [(task.name, task.timeout is not None, task.can_be_cancelled) for task in tasks]
        unenforced = unenforced_timeouts(handlers, pool)
        if unenforced:
            log.warning(
                "pool %s cannot end a function that outlasts its timeout, only tell it (current().cancelled): %s. Pool "
                "processes can; an async def can be ended in any pool",
                pool,
                ", ".join(unenforced),
            )
        if pool == "processes" and not store.capabilities.shared:
            log.warning(
                "the store %s is of this process alone: what a handler publishes in a child process goes nowhere",
                self.app.config.safe_url,
            )

    def _row(self) -> WorkerInfo:
        running = self.running
        return WorkerInfo(
            id=self.name,
            host=socket.gethostname(),
            pid=os.getpid(),
            queues=self.options.queues,
            pool=self.options.pool,
            concurrency=self.options.concurrency,
            version=__version__,
            started_at=self._started_at,
            handlers=tuple(sorted([*self.app.handlers, ROOT])),
            running=running,
            held=max(0, self._settling.in_hand - running),
            clock=time_ns() // 1000,
            schedules=self._digests,
            misfits=self._left.misfits,
            totals=self.meter.totals(),
        )


def _config_in(store: Store, queue: str) -> QueueConfig:
    """The queue's settings as they stand: a weight given by name must not change the others."""
    found = store.stats([queue])
    return found[0].config if found else QueueConfig()


__all__ = ["Worker"]
