"""The processes of one run, and the means to inject faults into them.

To hit a process at a useful point, the rig freezes it and reads its history. If the process was idle, the rig resumes
it and tries again shortly afterwards.
"""

import os
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from taskmq import App, TaskState, TransportError
from taskmq._stores.base import Line, QueueStats
from tests.support.guarded import GuardedProcess, freeze
from tests.system.torture import clocks, long_tasks, workloads
from tests.system.torture.history import Journal, Scene
from tests.system.torture.stores import Place
from tests.system.torture.worker import THREADS

ROOT = Path(__file__).parents[3]
TIMEOUT = 60.0
"""Seconds after which what has not happened is taken for never happening."""
LOOK = 0.01
REST = 3.0
DEAD_LETTER_RETRY_DELAY = 10.0
"""Seconds until RabbitMQ, with the documented setup, tries again to forward a message that became due at its start."""
WARM_UP = 800
"""Enqueues and runs after which the producers have used every priority and delay, so every broker queue exists."""
WORKERS = PRODUCERS = 2


class DidNotHappen(Exception):
    """Something that the run needs did not come about."""


class Member:
    """A process of the run. Its clock is its own."""

    def __init__(self, module: str, folder: Path, number: int, environment: dict[str, str], *arguments: str) -> None:
        self.clock = folder / f"{module}-{number}.clock"
        clocks.make(self.clock)
        command = [
            sys.executable,
            "-m",
            f"tests.system.torture.{module}",
            *arguments[:1],
            str(folder),
            str(self.clock),
            *arguments[1:],
        ]
        with (folder / f"{module}-{number}.log").open("ab") as log:
            self.process = GuardedProcess(command, str(folder), cwd=ROOT, env=environment, stdout=log, stderr=log)
        self.pid = self.process.pid

    def stop(self) -> None:
        """Freeze the process, and return when it has stopped."""
        freeze(self.process)

    def resume(self) -> None:
        """Resume the process."""
        self.process.send_signal(signal.SIGCONT)

    def kill(self) -> None:
        """End it as a crash would."""
        self.process.kill()
        self.process.wait()


def wait_for(done: Callable[[], object], description: str, timeout: float = TIMEOUT, interval: float = LOOK) -> None:
    """Poll until ``done`` returns a true value. Raise DidNotHappen after the timeout."""
    end = time.monotonic() + timeout
    while not done():
        if time.monotonic() > end:
            raise DidNotHappen(description)
        time.sleep(interval)


class Rig:
    """Two producers and two workers on one place, their history, and those who were killed."""

    def __init__(self, folder: Path, place: Place, lease: float, extra: Sequence[str] = ()) -> None:
        self.extra = extra
        """The names of the additional workloads."""
        self.folder = folder
        self.place = place
        self.lease = lease
        self.threads = THREADS
        self.workers: list[Member] = []
        self.producers: list[Member] = []
        self.scene = Scene(folder)
        self.journal = Journal(folder, "faults")
        self._count = 0

    def start(self) -> None:
        """Start all processes, and wait until tasks are being completed."""
        with self.app() as app:
            if "schedules" in self.extra:
                workloads.add_schedules(app)
            if "credits" in self.extra:
                app.store  # noqa: B018  # a new SQLite file must be created by the store
                long_tasks.create_ledger(self.place.url)
        for _ in range(WORKERS):
            self.start_worker()
        for _ in range(PRODUCERS):
            self.start_producer()
        self.makes_progress()
        if self.place.url.startswith("amqp"):  # a broker queue that is being created when its node dies may hang
            self.makes_progress(WARM_UP)

    def app(self) -> App:
        """The place as anybody finds it."""
        return App(self.place.url, credentials=self.place.credentials)

    def start_worker(self) -> None:
        """One more worker."""
        self.workers.append(self._member(self.place.worker, self.place.url, str(self.lease)))

    def start_producer(self) -> None:
        """One more producer."""
        self.producers.append(self._member("producer", self.place.url, self.place.version))

    def _member(self, module: str, *arguments: str) -> Member:
        self._count += 1
        credentials = self.place.credentials
        environment = {**os.environ, **({} if credentials is None else {"TASKMQ_CREDENTIALS_FILE": credentials})}
        environment[workloads.VARIABLE] = " ".join([*self.extra, *([] if self.place.delays else [workloads.NO_DELAYS])])
        return Member(module, self.folder, self._count, environment, *arguments)

    # ── looking ──

    def makes_progress(self, count: int = 100) -> None:
        """Wait until ``count`` more tasks are enqueued and done, and every process has taken part."""
        before = self.scene.look().done.copy()

        def enough() -> bool:
            self.check()
            new = self.scene.look().done - before
            return new.total() >= count and all(new[member.pid] for member in self.workers + self.producers)

        wait_for(enough, "work did not resume")

    def resumes(self) -> None:
        """Wait until every process works again, and every task that was waiting has finished, in every partition."""
        waiting = self.scene.look().unfinished.copy()
        self.makes_progress(count=1)
        wait_for(lambda: waiting.isdisjoint(self.scene.look().unfinished), "tasks from before the fault are stuck")

    def check(self) -> None:
        """Raise DidNotHappen if a process has exited unexpectedly."""
        for member in self.workers + self.producers:
            if member.process.poll() is not None:
                raise DidNotHappen(f"process {member.pid} ended by itself: see {self.folder}")

    # ── hurting ──

    def seize(self, member: Member, busy: Callable[[], object]) -> None:
        """Stop a process at a moment at which this is true of it."""

        def caught() -> bool:
            member.stop()
            if busy():
                return True
            member.resume()
            return False

        wait_for(caught, f"process {member.pid} is never caught at work")

    @contextmanager
    def fault(self, kind: str, victim: Member | None = None) -> Iterator[None]:
        """What is done inside is written down as this fault."""
        begin = time.monotonic_ns()
        yield
        pid = None if victim is None else victim.pid
        self.journal.tell("fault", kind=kind, victim=pid, begin=begin, end=time.monotonic_ns())

    # ── the end ──

    def finish(self) -> None:
        """Enqueue no more, work until the store has nothing left, and stop."""
        for member in self.producers:
            member.process.send_signal(signal.SIGTERM)
        while self.producers:
            member = self.producers.pop()
            if member.process.wait(TIMEOUT):
                raise DidNotHappen(f"producer {member.pid} failed: see {self.folder}")
        with self.app() as app:
            if "schedules" in self.extra:
                self._stop_schedules(app)
            wait_for(lambda: self._drained(app), "the store does not get empty")
            if app.store.name == "amqp":
                self._wait_for_delayed_tasks()
        for member in self.workers:
            member.process.send_signal(signal.SIGTERM)
        for member in self.workers:
            if member.process.wait(TIMEOUT):
                raise DidNotHappen(f"worker {member.pid} failed: see {self.folder}")
        if "credits" in self.extra:
            long_tasks.record_ledger(self.place.url, self.journal)

    def _wait_for_delayed_tasks(self) -> None:
        """Wait for tasks that a restarted broker holds back without counting them. The checker reports the rest."""
        deadline = time.monotonic() + DEAD_LETTER_RETRY_DELAY + TIMEOUT
        while self.scene.look().unfinished and time.monotonic() < deadline:
            time.sleep(LOOK)

    def _stop_schedules(self, app: App) -> None:
        """Wait until every schedule has ticked again after the last fault, then pause them."""
        before = self.scene.look().ticks.copy()
        wait_for(lambda: len(self.scene.look().ticks - before) == len(workloads.SCHEDULES), "a schedule has stopped")
        for name in workloads.SCHEDULES:
            app.schedule(name).pause()

    def _has_work(self, app: App, queue: QueueStats) -> bool:
        """Return whether a queue has tasks left to run.

        Steps that a killed process left half stored are WAITING until maintenance removes them, and do not count.
        """
        if queue.ready or queue.running or queue.retrying:
            return True
        if "workflows" not in self.extra or not queue.scheduled:
            return bool(queue.scheduled)
        return bool(app.store.line(Line(queue=queue.name, state=TaskState.SCHEDULED, limit=1)).tasks)

    def _drained(self, app: App) -> bool:
        self.check()
        time.sleep(0.05)
        try:
            if any(self._has_work(app, queue) for queue in app.store.stats()):
                return False
            roots = app.store.get(sorted(self.scene.look().roots)) if "workflows" in self.extra else []
        except TransportError:
            return False
        if any(root is not None and not root.state.terminal for root in roots):
            return False
        return app.store.facts.fairness or self._rests()

    def _rests(self) -> bool:
        """Return whether work has stopped. A broker does not count tasks that are in flight."""
        previous_count = self._progress_count()
        time.sleep(REST)
        return self._progress_count() == previous_count

    def _progress_count(self) -> int:
        """Count enqueues and finished tasks, including the tasks of schedules."""
        scene = self.scene.look()
        return scene.done.total() + scene.ticks.total()

    def end(self) -> None:
        """Leave no process behind, whatever has happened."""
        for member in self.workers + self.producers:
            if member.process.poll() is None:
                member.kill()
            else:
                member.process.wait()
