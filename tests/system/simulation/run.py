"""One run: real workers, producers and operators, in four phases.

1. The producers submit the workload while the incidents happen.
2. The workers finish whatever can run.
3. ``why`` and ``doctor`` are asked about the tasks that still wait.
4. An operator removes the obstacles, and the workers finish the rest.
"""

import sqlite3
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from itertools import count
from random import Random
from typing import Any

from taskmq import App, TaskInfo, TaskNotFound, TaskState, TransportError
from taskmq._stores.registry import open_store
from taskmq._stores.values.endings import DEATH_LEASE
from taskmq._utils.clock import SystemClock
from tests.stores.sql.fleet_kit import join_fleet
from tests.system.simulation import backlogs, families, fan_outs, floods, jobs, outages, paid_calls
from tests.system.simulation.application import QUEUES, UNLISTED_QUEUES, UNSERVED_QUEUE, create_app
from tests.system.simulation.celery_tasks import HANDLERS as CELERY_HANDLERS
from tests.system.simulation.celery_tasks import CeleryProgram, choose_calls
from tests.system.simulation.generated_handlers import GeneratedHandlers
from tests.system.simulation.history import STORE, History, Incident, TaskSpec, WorkerProcess
from tests.system.simulation.inbox_rows import Inbox
from tests.system.simulation.network import Connection, Network
from tests.system.simulation.operators import PASSWORD, Operator, Producer
from tests.system.simulation.runtime import Process, SimulatedThread, World
from tests.system.simulation.scenario import Scenario

LISTING_INTERVAL = 2.5
BACKLOG_LISTINGS = (0, 2, 5, 9)
"""The numbers of the listings at which the counts and ages are also read."""
QUIET_TIME = 12.0
"""Seconds without a change, besides one lease after a crash, after which the remaining tasks count as blocked."""
MAX_PHASE_TIME = 600.0
MAX_SHUTDOWN_OVERRUN = 13.0
"""Seconds after the grace period at which ``Worker.run`` ends a shutdown that hangs."""
BACKGROUND_HANDLERS = ("filler", "tick")


class Run:
    def __init__(self, world: World, scenario: Scenario, url: str) -> None:
        self.world = world
        self.scenario = scenario
        self.random = Random(f"run {scenario.seed}")
        self.history = History(world, scenario.lease, scenario.grace)
        self.busy_controls: set[str] = set()
        """The kinds of object that an operator is pausing or resuming now."""
        self.network = Network(world, self.history, scenario.seed, scenario.latency, scenario.fault)
        self.network.on_kill = self.kill_current_process
        self._url = url
        self._release = 1
        self._queues = [*QUEUES, *(spec.options["queue"] for _, spec in scenario.tasks if spec.has("LaterQueue"))]
        self._live_workers: dict[str, tuple[Process, Any]] = {}
        self._clients: list[SimulatedThread] = []
        self._listed = threading.Condition()
        self.celery = CeleryProgram(self) if scenario.has_celery_tasks else None
        self.generated = GeneratedHandlers(self) if scenario.programs else None
        self.inbox = Inbox(self) if scenario.has_inbox else None
        self.inspector = self._app_with_handlers(2, is_worker=False)
        """The app of the checks, which no incident affects."""
        self.inspector._store = open_store(url, clock=SystemClock())
        self.inspector.store.configure_queues(QUEUES)

    def run(self) -> None:
        scenario, history = self.scenario, self.history
        history.specs = {spec.name: spec for _, spec in scenario.tasks}
        for _ in range(scenario.worker_count):
            self._start_worker()
        self.world.spawn(self._list_tasks_regularly, "listing")
        producers = [self._start_client("producer", partial(self._produce, share)) for share in (0, 1)]
        producers += [self._start_client("backlog", partial(self._keep_backlog, item)) for item in scenario.backlogs]
        if scenario.purged_partition is not None:
            producers.append(
                self._start_client("purger", partial(backlogs.purge_midway, self, scenario.purged_partition))
            )
        if self.celery is not None:
            producers.append(self._start_client("celery", partial(self.celery.produce, choose_calls(self.random))))
        if self.generated is not None:
            producers.append(self._start_client("generator", self.generated.produce))
        if scenario.fan_out is not None:
            producers.append(self._start_client("fan-out", partial(fan_outs.produce, self, scenario.fan_out)))
            producers.append(self._start_client("family", partial(families.produce, self)))
        if scenario.has_floods:
            producers.append(self._start_client("flood", partial(floods.produce, self)))
        if self.inbox is not None:
            producers.append(self._start_client("inbox", self.inbox.produce))
        if scenario.has_failed_parcels:
            producers.append(self._start_client("outage", partial(outages.produce, self)))
        if scenario.has_paid_calls:
            producers.append(self._start_client("plans", partial(paid_calls.produce, self)))
        if scenario.job_count:
            producers.append(self._start_client("jobs", partial(jobs.produce, self)))
        self._cause_incidents()
        for producer in producers:
            self._wait_for_exit(producer)
        time.sleep(max((incident.end - history.now for incident in history.incidents), default=0))
        self._wait_until_quiet()
        self._diagnose()
        self._remove_obstacles()
        self._read_results()
        backlogs.observe_purged_tasks(self, self.inspector)

    # ── processes ──

    def _app_with_handlers(self, release: int, *, is_worker: bool) -> App:
        app = create_app(self, release, is_worker=is_worker)
        if self.scenario.fan_out is not None:
            fan_outs.add_handlers(app, self, self.scenario.fan_out)
            families.add_handlers(app, self)
        if self.scenario.has_floods:
            floods.add_handlers(app, self)
        if self.inbox is not None:
            self.inbox.add_to(app)
        if self.scenario.has_failed_parcels:
            outages.add_handlers(app, self)
        if self.scenario.has_paid_calls:
            paid_calls.add_handlers(app, self)
        if self.scenario.job_count:
            jobs.add_handlers(app, self)
        return app

    def _create_app(self, *, is_worker: bool) -> App:
        app, is_memory = self._app_with_handlers(self._release, is_worker=is_worker), self._url.startswith("memory")
        store = self.inspector.store if is_memory else open_store(self._url, clock=SystemClock())
        if is_worker and self._url.startswith("postgresql") and self.scenario.seed % 2:
            join_fleet(store, open_store(self._url, clock=SystemClock()))  # atomic calls never meet by themselves
        app._store = Connection(store, self.network, emulates_wait=not is_memory)
        return app

    def _start_client(self, role: str, main: Callable[[App], None]) -> SimulatedThread:
        process = Process(f"{role}-{len(self._clients)}")
        thread = self.world.spawn(lambda: main(self._create_app(is_worker=False)), process.name, process)
        self._clients.append(thread)
        return thread

    def _start_worker(self, delay: float = 0.0) -> None:
        choice, history = self.random.choice, self.history
        pool, name = choice(self.scenario.pools), f"worker-{len(history.workers)}"
        slots = 1 if pool == "solo" else choice((2, 4))
        record = history.workers[name] = WorkerProcess(name, 0, pool, slots, choice(self.scenario.prefetches))

        def start() -> None:
            time.sleep(delay)
            record.release, queues = self._release, list(self._queues)
            app = self._create_app(is_worker=True)
            worker = app.worker(name=name, queues=queues, pool=pool, concurrency=slots, prefetch=record.prefetch)
            try:
                worker.start()
            except TransportError:  # the process exits, and its supervisor starts another
                self._start_worker(delay=1)
                record.ended_at = history.now
                self.world.kill_current_process()
            worker._shutdown.owns_process = True  # as under `taskmq worker`
            record.started_at = history.now
            self._live_workers[name] = self.world.current.process, worker
            history.observe("worker started", name, f"release {record.release}, {pool}, prefetch {record.prefetch}")

        self.world.spawn(start, name, Process(name))

    def _stop_worker(self, name: str) -> None:
        process, worker = self._live_workers.pop(name)
        record, history = self.history.workers[name], self.history

        def stop() -> None:
            record.stop_requested_at = history.now
            worker.ask_to_stop()
            try:
                worker.join(history.grace + MAX_SHUTDOWN_OVERRUN)
            except Exception as error:
                record.error = error
            record.ended_at = history.now
            running_tasks = self.inspector.tasks(state="running")
            record.tasks_left_running = [task.id for task in running_tasks if task.worker == name]
            history.observe("worker stopped", name)
            self.world.kill_current_process()

        self.world.spawn(stop, name, process)

    def _kill(self, process: Process) -> None:
        process.is_dead = True
        self.history.incidents.append(Incident("kill", process.name, self.history.now, self.history.now))
        self.history.observe("kill", process.name)
        if record := self.history.workers.get(process.name):
            record.ended_at = self.history.now
            self._live_workers.pop(process.name, None)
            if record.stop_requested_at > self.history.now:
                self._start_worker(delay=1)

    def kill_current_process(self) -> None:
        self._kill(self.world.current.process)
        self.world.kill_current_process()

    @contextmanager
    def transaction(self) -> Iterator[Any]:
        """Run a transaction of the application in the store's database. It takes no simulated time."""
        if self._url.startswith("sqlite"):
            connection = sqlite3.connect(self._url.removeprefix("sqlite:///").partition("?")[0])
            connection.execute("BEGIN")
        else:
            import psycopg

            connection = psycopg.connect(self._url)
        with self.world.atomic(), closing(connection):
            yield connection
            connection.commit()

    # ── phase 1 ──

    def _produce(self, share: int, app: App) -> None:
        """Submit every second task, and start the operators that follow it up."""
        producer, operator = Producer(self, app), Operator(self, app)
        for number, (pause, spec) in enumerate(self.scenario.tasks):
            time.sleep(pause)
            if number % 2 == share:
                producer.submit(spec)
                for follow_up in spec.follow_ups:
                    self.world.spawn(partial(self._follow_up, partial(follow_up, operator, spec), spec), "operator")

    def _follow_up(self, action: Callable[[], None], spec: TaskSpec) -> None:
        """Run an operator's command in its own process, and again if that is killed. A cancellation is not repeated."""
        process = Process(f"operator-{spec.name.removeprefix('task-')}")
        thread = self.world.spawn(action, process.name, process)
        if self.scenario.fault is not None and not spec.has("Cancellation"):
            self._wait_for_exit(thread)
            if process.is_dead:
                action()

    def _wait_for_exit(self, thread: SimulatedThread) -> None:
        while not (self.world.join(thread, 1) or thread.process.is_dead):
            pass

    def _keep_backlog(self, backlog: Any, app: App) -> None:
        Producer(self, app).keep_backlog(backlog.queue, backlog.size, backlog.seconds, self.scenario.load_time)

    def _cause_incidents(self) -> None:
        history, network = self.history, self.network
        for pause, kind in self.scenario.incidents:
            time.sleep(pause)
            if not self._live_workers:
                continue
            name = self.random.choice(list(self._live_workers))
            process = self._live_workers[name][0]
            if kind == "kill":
                self._kill(process)
                continue
            if kind == "deploy":
                history.observe(kind, name)
                self._release += self.random.random() < 0.5
                self._start_worker()
                self._stop_worker(name)
                continue
            seconds = history.lease * self.random.choice((0.02, 0.1, 0.5, 1.5))
            target, end = STORE if kind in ("outage", "lossy") else name, history.now + seconds
            history.incidents.append(Incident(kind, target, history.now, end))
            history.observe(kind, target, f"for {seconds:g} s")
            if kind == "freeze":
                process.frozen_until = max(process.frozen_until, end)
            elif kind == "lossy":
                network.lossy_until = max(network.lossy_until, end)
            else:
                network.down_until[target] = max(network.down_until[target], end)

    # ── listings ──

    def read_record(self, task_id: str) -> TaskInfo | None:
        return self.inspector.store.get([task_id])[0]

    def list_tasks(self) -> None:
        self.history.add_listing(
            [task for task in self.inspector.tasks() if task.handler != "filler" and task.queue not in UNLISTED_QUEUES]
        )

    def wait_for_listing(self) -> None:
        with self._listed:
            self._listed.wait()

    def _list_tasks_regularly(self) -> None:
        for number in count():
            time.sleep(LISTING_INTERVAL)
            self.list_tasks()
            if number in BACKLOG_LISTINGS:
                backlogs.observe_backlogs(self, self.inspector)
            with self._listed:
                self._listed.notify_all()

    def _unfinished_tasks(self) -> list[TaskInfo]:
        tasks = [task for task in self.history.records.values() if task.id in self.history.stored_ids]
        return [task for task in tasks if not task.state.terminal and task.handler not in BACKGROUND_HANDLERS]

    # ── phases 2 to 4 ──

    def _wait_until_quiet(self) -> None:
        """Wait until no task runs and no record has changed for a while."""
        history, deadline = self.history, self.history.now + MAX_PHASE_TIME
        quiet_until = history.now + LISTING_INTERVAL
        while history.now < min(quiet_until, deadline):
            self.wait_for_listing()
            tasks = self._unfinished_tasks()
            if any(task.state is TaskState.RUNNING for task in tasks):
                quiet_until = history.now + QUIET_TIME
                continue
            changes = [item.time for item in history.observed("record") if " tick " not in item.value]
            crashes = [item.end + history.lease for item in history.incidents]
            crashes += [item.time for item in history.observed("filler")[-1:]]
            quiet_until = max([0.0, *changes, *crashes]) + (QUIET_TIME if tasks else 2 * LISTING_INTERVAL)

    def _diagnose(self) -> None:
        backlogs.observe_backlogs(self, self.inspector)
        tasks = self._unfinished_tasks()
        findings = " ".join(finding.text for finding in self.inspector.doctor(write=False)) if tasks else ""
        self.list_tasks()
        records = {task_id: self.history.records[task_id] for task_id in self.history.stored_ids}
        for task in self._unfinished_tasks():
            self.history.observe("why", task.id, (self.inspector.why(task.id), findings, records))

    def _remove_obstacles(self) -> None:
        history, operator = self.history, Operator(self, self._create_app(is_worker=False))
        if any(spec.has("NewHandler", "UnservedQueue") for spec in history.specs.values()):
            self._release += 1
            self._queues.append(UNSERVED_QUEUE)
            self._start_worker()
            if not any(map(self._can_finish, self._unfinished_tasks())):
                self.wait_for_listing()  # the new worker may have hooks to call for the tasks of its queue
        deadline = history.now + MAX_PHASE_TIME
        has_waited = False
        while history.now < deadline and any(map(self._can_finish, self._unfinished_tasks())):
            operator.unblock()
            self.wait_for_listing()
            has_waited = True
        if has_waited:
            self._wait_until_quiet()
        while history.now < deadline and self._awaits_hook():
            self.wait_for_listing()

    def _can_finish(self, task: TaskInfo) -> bool:
        """Return False for a step that stays WAITING because its workflow has failed."""
        root = self.history.records.get(task.id[:26] + "0" * 6)
        return not (task.state is TaskState.WAITING and root is not None and root.state is TaskState.FAILED)

    def _awaits_hook(self) -> bool:
        """Return whether a call of ``dead`` or ``aborted`` is due, whose last caller may have died."""
        unsuccessful_tasks = [
            task
            for task in map(self.history.records.get, self.history.stored_ids)
            if task.state.terminal and task.state is not TaskState.SUCCEEDED
        ]
        # Redis shows the normal deletion time of a kept record, so also wait for the lease of a dead caller.
        was_disturbed = self.history.had_incident(self.history.now - DEATH_LEASE / 1e6 - 3, self.history.now)
        return any(task.delete_at is None or was_disturbed for task in unsuccessful_tasks)

    def _read_results(self) -> None:
        """Record the answers of the public API about each task, and stop the workers."""
        app, history = self.inspector, self.history
        for name in list(self._live_workers):
            self._stop_worker(name)
        while any(worker.stop_requested_at <= history.now < worker.ended_at for worker in history.workers.values()):
            time.sleep(0.5)
        self.list_tasks()
        for task in self._unfinished_tasks():
            if self._can_finish(task):
                history.observe("unfinished", task.id, app.why(task.id))
        for task in history.records.values():
            if self.celery is not None and task.handler in CELERY_HANDLERS:
                history.observe("celery result", task.id, self.celery.result_of(task))
        history.observe("search", PASSWORD, [task.id for task in app.tasks(search=PASSWORD)])
        for spec in history.specs.values():
            for task in history.records_of(spec):
                with suppress(TaskNotFound):
                    self._read_task(spec, task)

    def _read_task(self, spec: TaskSpec, task: TaskInfo) -> None:
        app, observe = self.inspector, self.history.observe
        handle = app.handle(task.id)
        if handle.state() is not TaskState.SUCCEEDED:
            return
        if spec.has("Results", "Encryption"):
            observe("result", task.id, handle.result(0))
        if spec.has("Stream"):
            observe("events", task.id, [event.value for event in handle.events()])
        if spec.has("TaskLog"):
            observe("log", task.id, [line.message for line in handle.log()])
        if spec.has("Tags"):
            observe("found by tag", task.id, [match.id for match in app.tasks(tag=f"customer:{spec.name}")])
        if spec.has("ExternalId"):
            observe("found by id", task.id, [match.id for match in app.by_external_id(f"external-{spec.name}")])
