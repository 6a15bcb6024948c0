"""What producers and operators do. Each runs in its own process, and repeats a call that the network has failed."""

import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Any

from taskmq import App, InvalidArgument, TaskFinished, TaskInfo, TaskNotFound, TaskState, TransportError
from tests.system.simulation.application import Item, item_of, task_of
from tests.system.simulation.history import Incident, TaskSpec
from tests.system.simulation.network import operation
lazy from tests.system.simulation.run import Run

APPROVAL = "approved"
SCHEDULE_WAIT = 3
SCHEDULE_GRACE = 60
"""The seconds after its time at which a new schedule is rejected."""
PASSWORD = "open-sesame"


def persist[T](label: str, call: Callable[[], T]) -> T:
    """Repeat a call until the store responds. Its store calls count under ``label`` for a ``CallFault``."""
    with operation(label):
        while True:
            try:
                return call()
            except TransportError:
                time.sleep(0.5)


class Producer:
    def __init__(self, run: Run, app: App) -> None:
        self._run = run
        self._history = run.history
        self._app = app

    def submit(self, spec: TaskSpec) -> None:
        """Submit a task by its route, twice if it has a key or is debounced."""
        if spec.has("LaterQueue"):
            Operator(self._run, self._app).begin_pause("customer", spec.options["partition"])
        replaced_id = self._enqueue_replaceable(spec) if spec.has("Replacing") else None
        spec.submitted_at = self._history.now
        self._history.observe("submit", spec.name, f"{spec.seconds} s, {'+'.join(spec.features)}")
        if spec.has("Transaction"):
            with suppress(InterruptedError), self._run.transaction() as connection:
                self._prepare(spec, rolled_back=True)(connection)
                raise InterruptedError
        for revision in range(2 if spec.has("IdempotencyKey", "KeyUntilStarted", "Debouncing") else 1):
            details = {"revision": revision} if spec.has("Debouncing") else {}
            details |= {"password": PASSWORD} if spec.has("HiddenValues") else {}
            call = self._prepare(spec, **details)
            if spec.has("Transaction"):
                with self._run.transaction() as connection:
                    task_id = call(connection)
            else:
                task_id = persist(spec.route, lambda call=call: call(None))
            spec.entry_ids += [task_id] if task_id else []
            spec.acknowledged_at = min(spec.acknowledged_at, self._history.now)
            self._history.observe("acknowledged", spec.name, task_id)
        if replaced_id is not None:
            self._history.observe("replaced", replaced_id, self._run.read_record(replaced_id).state)

    def _enqueue_replaceable(self, spec: TaskSpec) -> str:
        """Give the spec's key to a filler, which may be delayed, due or finished when the spec's task replaces it."""
        task = task_of(self._app, spec) if spec.wrapper is None else self._app.handlers[spec.wrapper]
        options = {"queue": task.queue, "key": spec.entry_options["key"], "delay": self._run.random.choice((0, 1, 5))}
        message = (
            self._app.handlers["filler"]
            .using(replace=True, retention="30d", headers={"replaceable": "yes"}, **options)
            .message(0)
        )
        task_id = persist("enqueue", lambda: self._app.enqueue_many([message])[0].id)
        time.sleep(self._run.random.choice((0, 0, 1)))
        return task_id

    def _prepare(self, spec: TaskSpec, **details: Any) -> Callable[[Any], str | None]:
        """Return a function that submits the task on a connection or None, and can be repeated."""
        app, options = self._app, dict(spec.entry_options)
        task, item = task_of(app, spec), item_of(spec, **details)
        if spec.wrapper is not None:
            task, item = app.handlers[spec.wrapper], Item(spec.name, details)
        if spec.route == "start":
            last_step = app.handlers["next_step"].step(task.step(item))
            options.setdefault("key", f"key-{spec.name}")
            return lambda connection: app.start(last_step, connection=connection, **options).id
        message = task.using(**options).message(item)
        if spec.route == "enqueue":
            return lambda connection: app.enqueue_many([message], connection=connection)[0].id
        at = datetime.fromtimestamp(time.time() + SCHEDULE_WAIT, UTC)

        def create_schedule(connection: Any) -> None:
            nonlocal at
            try:
                app.schedule(spec.name, message, at=at, connection=connection)
            except InvalidArgument:
                if time.time() < at.timestamp() + SCHEDULE_GRACE:
                    raise
                at = datetime.fromtimestamp(time.time() + SCHEDULE_WAIT, UTC)  # an outage has outlasted the time
                app.schedule(spec.name, message, at=at, connection=connection)

        return create_schedule

    def keep_backlog(self, queue: str, size: int, seconds: float, until: float, **options: Any) -> None:
        """Enqueue fillers of this duration, so that ``size`` of them are waiting until the given time."""
        filler, enqueued_count = self._app.handlers["filler"].using(queue=queue, **options), 0
        while self._history.now < until:
            missing_count = size - enqueued_count + len(self._history.observed("filler", queue))
            messages = [filler.message(seconds) for _ in range(missing_count)]
            persist("enqueue", lambda messages=messages: self._app.enqueue_many(messages))
            self._history.observe("backlog", queue)
            enqueued_count += len(messages)
            time.sleep(0.5)


class Operator:
    def __init__(self, run: Run, app: App) -> None:
        self._run = run
        self._history = run.history
        self._random = run.random
        self._app = app

    def wait_for_task(self, spec: TaskSpec, condition: Callable[[TaskInfo], bool] = lambda task: True) -> TaskInfo:
        """Return the spec's own task once a listing has shown it in this condition. That may never happen."""
        while True:
            for task in self._history.records_of(spec):
                if condition(task):
                    return task
            self._run.wait_for_listing()

    def pause(self, kind: str, name: str) -> None:
        """Pause a queue, a limit key, a handler or a partition of ``work``. Sometimes forget to resume it."""
        if any((pause.kind, pause.target, pause.end) == (kind, name, inf) for pause in self._history.pauses):
            return
        if kind in self._run.busy_controls:
            return
        self._run.busy_controls.add(kind)
        self._usually_resume(self.begin_pause(kind, name))
        self._run.busy_controls.remove(kind)

    def begin_pause(self, kind: str, name: str) -> Incident:
        persist("pause", self._control(kind, name).pause)
        pause = Incident(kind, name, self._history.now)
        self._history.pauses.append(pause)
        self._history.observe("pause", name, kind)
        return pause

    def resume_customer(self, name: str) -> None:
        self._usually_resume(next(pause for pause in self._history.pauses if pause.target == name))

    def _usually_resume(self, pause: Incident) -> None:
        if self._random.random() < 0.8:
            time.sleep(self._random.choice((0.5, 5)))
            self.resume(pause)

    def resume(self, pause: Incident) -> None:
        pause.end = self._history.now
        self._history.observe("resume", pause.target, pause.kind)
        persist("resume", self._control(pause.kind, pause.target).resume)

    def _control(self, kind: str, name: str) -> Any:
        return self._app.partition("work", name) if kind == "partition" else getattr(self._app, kind)(name)

    def send_approval(self, spec: TaskSpec) -> None:
        handle = self._app.handle(self.wait_for_task(spec).id)
        time.sleep(self._random.choice((0, 0.3, 2)))
        with suppress(TaskFinished, TaskNotFound):
            persist("send", lambda: handle.send("approval", APPROVAL))
            self._history.observe("sent", spec.name)

    def post(self, spec: TaskSpec, posts: list[str]) -> None:
        handle = self._app.handle(self.wait_for_task(spec).id)
        with suppress(TaskFinished, TaskNotFound):
            for post in posts:
                persist("post", lambda post=post: handle.post("chat", post, key=post))
                time.sleep(self._random.choice((0, 0.3, 2)))

    def retry(self, spec: TaskSpec) -> None:
        task = self.wait_for_task(spec, lambda task: task.state is TaskState.FAILED)
        self._history.observe("retry", task.id, spec.name)
        persist("retry", self._app.handle(task.id).retry)

    def cancel(self, spec: TaskSpec) -> None:
        """Cancel the task, or the parent or workflow that the producer has submitted."""
        cancels_entry = spec.entry_ids and (spec.is_direct or self._random.random() < 0.7)
        task_id = spec.entry_ids[0] if cancels_entry else self.wait_for_task(spec).id
        time.sleep(self._run.scenario.cancel_delay or self._random.choice((0, 0.01, 0.5, 3)))
        self._history.observe("cancel", task_id, spec.name)
        cancel = self._app.handle(task_id).cancel
        if cancels_entry and spec.is_direct and spec.has("Replacing"):
            cancel = partial(task_of(self._app, spec).cancel_key, spec.entry_options["key"])
        state = persist("cancel", cancel)
        self._history.observe("cancelled", task_id, state)

    def erase(self, spec: TaskSpec) -> None:
        """Delete the customer's tasks once all of them have succeeded, with their parent or workflow."""
        tag = f"customer:{spec.name}"

        def records() -> list[TaskInfo]:
            return [task for task in self._history.records.values() if tag in task.tags]

        self.wait_for_task(spec, lambda _: all(task.state is TaskState.SUCCEEDED for task in records()))
        self._history.observe("erase", spec.name, [task.id for task in records()])
        tasks = self._app.tasks(tag=tag)
        persist("erase", tasks.purge_all)
        self._history.observe("left after erasing", spec.name, persist("erase", lambda: list(tasks)))

    def unblock(self) -> None:
        """Remove every deliberate obstacle that the last listing shows."""
        app, history = self._app, self._history
        for pause in [pause for pause in history.pauses if pause.end == inf]:
            self.resume(pause)
        partition = app.partition("holding", "!orders")
        info = persist("release", partition.info)
        if info is not None and info.held_by is not None:
            history.observe("retry", info.held_by, "held")
            persist("release", self._random.choice((partition.release, partition.skip_head)))
        for spec in history.specs.values():
            for task in [task for task in history.records_of(spec) if not task.state.terminal]:
                if spec.has("FarFuture") and task.state is TaskState.SCHEDULED:
                    history.observe("run now", spec.name)
                    persist("run_now", app.handle(task.id).run_now)
                if spec.has("SlowMessage") and not history.observed("sent", spec.name):
                    self.send_approval(spec)
