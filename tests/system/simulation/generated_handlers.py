"""Run the generated handlers of the replay rule's checker (long_tasks/programs.py) on the simulated workers."""

import time
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from taskmq import App, Dead, Retry, TaskMQError, current
from tests.system.simulation.history import WorkerProcess
from tests.system.simulation.operators import persist
from tests.unit.jobs.long_tasks import programs
lazy from tests.system.simulation.run import Run

RETRY = Retry(max_attempts=6, backoff="fixed", base=1, jitter=False)


@dataclass
class GeneratedTask(programs.Observer):
    """One task that runs a generated program. ``workers`` has the worker of each run."""

    simulation: Any = None
    number: int = 0
    task_id: str = ""
    children: dict = field(default_factory=dict)
    workers: list[WorkerProcess] = field(default_factory=list)
    child_ids: dict[str, str] = field(default_factory=dict)
    last_run: programs.Run | None = None
    last_epoch: int = 0
    was_cut_short: bool = False

    def begin_run(self) -> programs.Run:
        """Return a new run. If the previous one may have been cut short, allow what a crash allows."""
        history = self.simulation.history
        worker = history.workers[self.simulation.world.current.process.name]
        run = programs.Run(self)
        if current().epoch < self.last_epoch:  # a frozen worker has woken after another had claimed the task
            run.is_over = True
            return run
        if self.last_run is not None:
            previous = self.workers[-1]
            if history.may_have_lost_leases(previous) or history.now > previous.stop_requested_at + history.grace:
                self.was_cut_short = True
                self.crash(self.last_run)
            self.last_run.is_over = True
        self.workers.append(worker)
        self.last_run, self.last_epoch = run, current().epoch
        history.observe("generated run", current().task_id, f"program {self.number}, epoch {current().epoch}")
        return run

    def child_message(self, scope, name, history, fails):
        self.children[name] = scope, history, fails
        return self.simulation.generated.child.message(self.number, name)

    def run_child(self, name: str) -> None:
        scope, history, fails = self.children[name]
        if self.child_ids.setdefault(name, current().task_id) != current().task_id:
            self.fault("twice", f"child {name} is two tasks")
        if not self.calls[name]:  # the child's own attempts are the subject of other promises
            self.start(scope, name, history)
        if fails:
            raise Dead("the child has failed")

    async def book(self, run, name, commits):
        """Do nothing: a transaction that stays open would block the other simulated threads in real time."""


class GeneratedHandlers:
    """The generated tasks of one run, and their producer."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self.tasks = run.history.generated_tasks

    def add_to(self, app: App) -> None:
        def plain(number: int) -> None:
            programs.drive(self.tasks[number].begin_run().main())

        async def coroutine(number: int) -> None:
            await self.tasks[number].begin_run().main()

        def child(number: int, name: str) -> None:
            self.tasks[number].run_child(name)

        options = {"queue": "work", "retry": RETRY}
        app.task(name="generated", **options)(plain)
        app.task(name="generated_async", **options)(coroutine)
        self.child = app.task(name="generated_child", **options)(child)

    def produce(self, app: App) -> None:
        """Enqueue a program every two seconds, and start a sender for each."""
        for number in self._run.scenario.programs:
            program = programs.generate_safe(number) if number % 5 == 4 else programs.generate(number)
            task = self.tasks[number] = GeneratedTask(program, simulation=self._run, number=number)
            message = app.handlers["generated_async" if task.program.is_async else "generated"].message(number)
            task.task_id = persist("enqueue", partial(app.enqueue_many, [message]))[0].id
            self._run.world.spawn(partial(self._send_messages, app, task), "sender")
            time.sleep(2)

    def _send_messages(self, app: App, task: GeneratedTask) -> None:
        """Send each message that the handler has asked for, after its delay."""
        handle, sent_names = app.handle(task.task_id), set()
        while not self._run.read_record(task.task_id).state.terminal:
            for name, (topic, delay) in list(task.mail.items()):
                task.mail[name] = topic, delay - 1
                if delay <= 0 and name not in sent_names:
                    sent_names.add(name)
                    send = partial(handle.post, topic, key=name) if topic else partial(handle.send, name)
                    with suppress(TaskMQError):  # the wait has timed out, or the task has ended
                        persist("send", partial(send, f"for {name}"))
            time.sleep(1)
