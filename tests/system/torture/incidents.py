"""Incidents from which workers must recover by themselves (guarantees.md).

Each incident runs real workers of incident_app.py on a store, and returns what went wrong.
"""

import os
import shutil
import sqlite3
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

from taskmq import App, Handle, StoreFull, TaskState
from taskmq._stores.base import Maintain
from taskmq._stores.redis.client.connection import Server
from taskmq._stores.redis.client.settings import Settings
from tests.support.guarded import GuardedProcess
from tests.system.torture.checker import Verdict
from tests.system.torture.inbox import inbox
from tests.system.torture.long_tasks import execute
from tests.system.torture.planned_work import failover_after_restart, open_transaction, planned_failover, read_only
from tests.system.torture.rig import DidNotHappen, wait_for
from tests.system.torture.stores import Place

RECOVERY_TIMEOUT = 30.0
STATE_POLL_INTERVAL = 0.1
"""Seconds between polls of several tasks, which must stay below a server's limit of 200 requests a second."""


class Deployment:
    """The workers of one incident, and the events that their handlers record."""

    def __init__(self, place: Place, folder: Path, lease: float, outage: float = 60.0) -> None:
        self.place = place
        self.folder = folder
        self.lease = lease
        self.outage = outage
        """The seconds for which planned maintenance lasts."""
        self.code = folder / "code"
        self.code.mkdir()
        shutil.copy(Path(__file__).with_name("incident_app.py"), self.code)
        self.app = App(place.url, credentials=place.credentials)
        self.workers: list[GuardedProcess] = []

    def start_worker(self, *options: str, **variables: str) -> GuardedProcess:
        """Start ``taskmq worker`` with these options and environment variables."""
        environment = {
            **os.environ,
            "TASKMQ_URL": self.place.url,
            "TASKMQ_LEASE": str(self.lease),
            "TASKMQ_MAX_RESULT": str(900 * 1024),
            "INCIDENT_FOLDER": str(self.folder),
            **({"TASKMQ_CREDENTIALS_FILE": self.place.credentials} if self.place.credentials else {}),
            **variables,
        }
        command = [sys.executable, "-m", "taskmq", "worker", "incident_app:app", *options]
        with (self.folder / f"worker-{len(self.workers)}.log").open("ab") as log:
            worker = GuardedProcess(command, str(self.folder), cwd=self.code, env=environment, stdout=log, stderr=log)
        self.workers.append(worker)
        return worker

    def events(self, kind: str) -> list[list[str]]:
        """Return the words of the recorded events of one kind, without the kind."""
        path = self.folder / "events"
        lines = path.read_text().splitlines() if path.exists() else []
        return [fields[1:] for fields in map(str.split, lines) if fields[:1] == [kind]]

    def close(self) -> None:
        """Kill all workers."""
        for worker in self.workers:
            worker.kill()
            worker.wait()
        self.app.close()


def _happens(condition: Callable[[], object], timeout: float = RECOVERY_TIMEOUT) -> bool:
    try:
        wait_for(condition, "", timeout)
    except DidNotHappen:
        return False
    return True


def data_loss(deployment: Deployment) -> Verdict:
    """Empty the store under a running worker, which must store its schedules and queue settings again."""
    app, verdict = deployment.app, Verdict()

    def all_schedules_tick() -> Callable[[], bool]:
        start = len(deployment.events("tick"))
        return lambda: all(deployment.events("tick")[start:].count([name]) >= 2 for name in ("declared", "created"))

    deployment.start_worker(INCIDENT_SCHEDULES="1", INCIDENT_LIMITED="limited")
    wait_for(all_schedules_tick(), "the schedules never ran")
    app.store.flush()
    if not _happens(all_schedules_tick()):
        verdict.lost.append("the schedules do not run after the store was emptied")
    if not _happens(lambda: [queue.config.max_running for queue in app.store.stats(["limited"])] == [3]):
        verdict.lost.append("the queue settings are missing after the store was emptied")
    return verdict


@contextmanager
def _store_down(place: Place) -> Iterator[None]:
    """Make the store unavailable during the block. A SQLite file is locked, and a server is killed."""
    if place.restart is None:
        with closing(sqlite3.connect(place.url.removeprefix("sqlite:///"), timeout=30)) as connection:
            connection.execute("BEGIN IMMEDIATE")
            yield
    else:
        with place.restart.down():
            yield


def long_outage(deployment: Deployment) -> Verdict:
    """Stop the store for longer than the lease. Meanwhile one worker dies, and a new one starts."""
    app, verdict, labels = deployment.app, Verdict(), ("first", "second", "doomed")
    handles = []
    for label in labels:  # one worker for each task
        handles.append(app.ref("hold").enqueue(label))
        doomed_worker = deployment.start_worker("--concurrency", "1")
        wait_for(lambda: len(deployment.events("start")) == len(handles), "the task never started")
    deployment.start_worker()
    wait_for(lambda: len(app.workers()) == len(labels) + 1, "the idle worker never started")
    with _store_down(deployment.place):
        doomed_worker.kill()
        deployment.start_worker()
        time.sleep(1.6 * deployment.lease)
    returned_at = time.monotonic()
    if not _happens(lambda: ["doomed", "2"] in deployment.events("start")):
        verdict.lost.append("the task of the worker that died during the outage did not return")
    verdict.rests.append(time.monotonic() - returned_at)
    (deployment.folder / "release").touch()
    wait_for(
        lambda: all(handle.state().terminal for handle in handles),
        "the tasks never finished",
        interval=STATE_POLL_INTERVAL,
    )
    for label, handle in zip(labels[:-1], handles, strict=False):
        starts = [attempt for name, attempt in deployment.events("start") if name == label]
        if starts != ["1"] or handle.info().attempt != 1:
            verdict.repeated.append(f"the task {label} of a live worker was started as the attempts {starts}")
    return verdict


def crashing_task(deployment: Deployment) -> Verdict:
    """Run a task that kills its worker alongside healthy ones, and restart the worker each time."""
    app, convert = deployment.app, deployment.app.ref("convert")
    # The crash comes after a heartbeat, so that the store knows that all tasks have started.
    crash_after = deployment.lease / 3 + 0.5
    messages = [convert.message(f"healthy-{number}", crash_after + 0.5) for number in range(3)]
    *healthy, broken = app.enqueue_many([*messages, convert.message("broken", crash_after)])

    def have_finished() -> bool:
        if not deployment.workers or deployment.workers[-1].poll() is not None:
            deployment.start_worker("--concurrency", "4")
        time.sleep(0.1)
        tasks = app.store.get([handle.id for handle in (*healthy, broken)])  # RabbitMQ finds only finished tasks
        return all(task is not None and task.state.terminal for task in tasks)

    wait_for(have_finished, "the tasks never finished", timeout=240)
    if broken.state() is not TaskState.FAILED:
        raise DidNotHappen(f"the crashing task is {broken.state()}")
    failures = [handle.info() for handle in healthy if handle.state() is not TaskState.SUCCEEDED]
    return Verdict(lost=[f"the healthy task {task.id} failed with the crashing one: {task.error}" for task in failures])


def rejected_outcome(deployment: Deployment) -> Verdict:
    """Let the store reject a settle for its size and, in a SQL database, one result for its content."""
    app, verdict, url = deployment.app, Verdict(), deployment.place.url
    rejected = None
    handles = app.enqueue_many(app.ref("repeat_all").message(300_000) for _ in range(100))
    if url.startswith(("postgresql", "mariadb")):
        execute(url, "ALTER TABLE taskmq_history ADD CONSTRAINT no_secrets CHECK (LEFT(result, 7) <> '\"secret')")
        rejected = app.ref("repeat").enqueue("secret", 1)
    else:
        with closing(Server(Settings(url))) as server:
            server.command("CONFIG", "SET", "client-query-buffer-limit", "1mb")
    handles += app.enqueue_many(app.ref("repeat").message("text", 1) for _ in range(10))
    deployment.start_worker()
    for handle in handles:
        if not _happens(lambda handle=handle: handle.state().terminal) or handle.state() is not TaskState.SUCCEEDED:  # type: ignore[misc]
            return Verdict(lost=[f"the task {handle.id}, whose result is acceptable, is {handle.state()}"])
    if rejected is not None and not (
        _happens(lambda: rejected.state().terminal) and "no_secrets" in str(rejected.info().error)
    ):
        verdict.lost.append(f"the task with the rejected result is {rejected.state()}: {rejected.info().error}")
    return verdict


def missing_code(deployment: Deployment) -> Verdict:
    """Delete the code of a worker whose children must import it. The probe and the doctor must report that."""
    app, verdict = deployment.app, Verdict()
    worker = deployment.start_worker("--pool", "processes", "--concurrency", "1", "--max-tasks-per-child", "1")
    app.ref("repeat").enqueue("text", 1).result(timeout=60)
    shutil.rmtree(deployment.code)
    app.enqueue_many(app.ref("repeat").message("text", 1) for _ in range(3))
    if not _happens(lambda: time.sleep(0.5) or any("no child process starts" in item.text for item in app.doctor())):  # type: ignore[func-returns-value]
        verdict.lost.append("doctor does not report the worker that has no child process")
    command = [sys.executable, "-m", "taskmq", "health", "--ready", "--pid", str(worker.pid)]
    probe = subprocess.run(command, capture_output=True, text=True, check=False)
    if probe.returncode == 0 or "incident_app" not in probe.stderr:
        verdict.lost.append(f"the readiness probe of the worker without a child process says: {probe.stderr}")
    return verdict


def _have_finished(handles: Sequence[Handle[Any]]) -> bool:
    time.sleep(STATE_POLL_INTERVAL)
    return all(handle.state().terminal for handle in handles)


def few_connections(deployment: Deployment) -> Verdict:
    """Let the server allow a worker one connection, from its start and again after it has lost that connection."""
    app, place, verdict = deployment.app, deployment.place, Verdict()
    assert place.limit_connections is not None
    hold = app.ref("hold", partition="acme")
    handles = [hold.using(ordered_by=order).enqueue(f"{order}{number}") for order in "ab" for number in range(2)]
    with place.limit_connections() as (limited_url, cut_connections):
        deployment.start_worker("--concurrency", "4", TASKMQ_URL=limited_url)
        wait_for(lambda: len(deployment.events("start")) >= 2, "the tasks never started", RECOVERY_TIMEOUT)
        for _ in range(2):
            end = time.monotonic() + 1.3 * deployment.lease
            while time.monotonic() < end:
                app.store.maintain(Maintain())  # takes expired leases, as any other worker would
                time.sleep(STATE_POLL_INTERVAL)
            cut_connections()
        (deployment.folder / "release").touch()
        if not _happens(partial(_have_finished, handles)):
            verdict.lost.append("the worker with one connection does not finish its tasks")
    labels = [label for label, _ in deployment.events("start")]
    verdict.repeated += [f"the task {label} has started again" for label, count in Counter(labels).items() if count > 1]
    if sorted(labels, key=lambda label: label[0]) != sorted(labels):
        verdict.disordered.append(f"the tasks started as {labels}")
    return verdict


def full_memory(deployment: Deployment) -> Verdict:
    """Fill Redis with tasks that have a child and a step. Producers must be rejected, and the backlog must drain."""
    app, place, verdict = deployment.app, deployment.place, Verdict()
    assert place.fill_memory is not None
    ingest, count = app.ref("ingest", partition="acme"), 20
    handles = app.enqueue_many(ingest.using(ordered_by=str(number % 4)).message(number) for number in range(count))
    place.fill_memory()
    for enqueue in (partial(ingest.enqueue, -1), partial(app.start, ingest.step(-1))):
        with suppress(StoreFull):
            enqueue()
            raise DidNotHappen("the full server has accepted new work")
    deployment.start_worker("--concurrency", "4")
    _happens(partial(_have_finished, handles))
    run_counts = Counter(label for (label,) in deployment.events("published"))
    labels = [f"{kind}-{number}" for number in range(count) for kind in ("child", "step")]
    verdict.lost += [f"{label} has not run" for label in labels if not run_counts[label]]
    verdict.lost += [f"{handle.id} is {handle.state()}" for handle in handles if handle.state() != TaskState.SUCCEEDED]
    verdict.repeated += [f"{label} has run {runs} times" for label, runs in run_counts.items() if runs > 1]
    return verdict


INCIDENTS: dict[str, Callable[[Deployment], Verdict]] = {
    "data-loss": data_loss,
    "long-outage": long_outage,
    "crashing-task": crashing_task,
    "rejected-outcome": rejected_outcome,
    "missing-code": missing_code,
    "few-connections": few_connections,
    "full-memory": full_memory,
    "inbox": inbox,
    "open-transaction": open_transaction,
    "read-only": read_only,
    "planned-failover": planned_failover,
    "failover-after-restart": failover_after_restart,
}
