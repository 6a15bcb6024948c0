"""Jobs that mix steps and children at three or four levels, which an operator stops or retries at any level.

Each job has two runs in one order. A task's *path* has its position at each level, so the run itself has ``[]``.
Each level has its own retentions, so maintenance deletes records while the job runs.
"""

import time
from collections.abc import Callable
from contextlib import suppress
from random import Random
from typing import Any, NamedTuple

from msgspec.structs import replace

from taskmq import App, Dead, Retry, TaskFailed, TaskInfo, TaskNotFound, TaskState, current
from tests.system.simulation.application import FAMILY_QUEUE
from tests.system.simulation.operators import persist
lazy from tests.system.simulation.run import Run

STEP, AWAITED, FORGOTTEN = "step", "awaited child", "forgotten child"
STOPS = ("cancel", "cancel all", "purge the customer", "purge the order")
RETRIES = ("retry", "retry all")
RETENTIONS = (0, 0, 2, None)
LEAF_COUNT, SLOW_LEAF_TIME, PARENT_TIME, TIMEOUT = 3, 3.0, 1.0, 400


class Job(NamedTuple):
    """``links`` says how each level creates the next. The operator applies ``route`` to a task of ``level``.

    ``retentions`` has the options ``retention`` and ``failed_retention`` of each level.
    """

    name: str
    links: list[str]
    route: str
    level: int
    retentions: list[dict[str, int | None]]

    @classmethod
    def of_seed(cls, seed: int, number: int) -> Job:
        random = Random(f"job {seed} {number}")
        route = random.choice((*STOPS, *RETRIES))
        links = [STEP, AWAITED, *random.choices((STEP, AWAITED), k=random.randint(0, 1))]
        random.shuffle(links)
        links.append(random.choice((STEP, AWAITED) if route in RETRIES else (STEP, AWAITED, FORGOTTEN, FORGOTTEN)))
        can_name_level = route in ("cancel", "cancel all", "retry")
        level = random.randint(1, len(links)) if can_name_level and random.random() < 0.4 else 0
        retentions = [{"retention": random.choice(RETENTIONS)}]  # a run that has failed must stay for its retry
        for link in links:
            names = ("failed_retention",) if link == STEP else ("retention", "failed_retention")
            retentions.append({name: random.choice(RETENTIONS) for name in names})
        return cls(f"job-{number}", links, route, level, retentions)


def add_handlers(app: App, run: Run) -> None:
    def observe(kind: str, name: str) -> TaskInfo | None:
        task = run.read_record(current().task_id)
        if task is not None and task.state is TaskState.RUNNING and task.epoch == current().epoch:
            run.history.observe(kind, name, task)
        return task

    @app.task(name="member", queue=FAMILY_QUEUE, priority=5, retry=Retry(max_attempts=20, backoff="fixed", base=0.5))
    def member(name: str, version: int, path: list[int], links: list[str], fails: bool, retentions: list[Any]) -> Any:
        task = observe("member began", name)
        if len(path) == len(links):
            if fails and not any(path) and not (task and task.replays):
                raise Dead("the leaf is invalid")
            time.sleep(0.01 if any(path) else SLOW_LEAF_TIME)
            observe("member ended", name)
            return None
        link, count = links[len(path)], LEAF_COUNT if len(path) + 1 == len(links) else 1
        tags = [f"{name}-{version}-level-{len(path) + 1}"]
        next_level = member.using(tags=tags, **retentions[len(path) + 1])
        calls = [
            (
                next_level.using(delay=position * PARENT_TIME),
                (name, version, [*path, position], links, fails, retentions),
            )
            for position in range(count)
        ]
        if link == STEP:
            return [handler.step(*arguments) for handler, arguments in calls]
        children = [current().spawn(str(at), handler.message(*args)) for at, (handler, args) in enumerate(calls)]
        if link == FORGOTTEN:
            current().checkpoint("spawned", int)  # this stores the children
            time.sleep(PARENT_TIME)
            return None
        try:
            return current().results(children)
        except TaskFailed as error:
            raise Dead("a child has not succeeded") from error


def produce(run: Run, app: App) -> None:
    for number in range(run.scenario.job_count):
        _run_job(run, app, Job.of_seed(run.scenario.seed, number))


def _run_job(run: Run, app: App, job: Job) -> None:
    history, deadline = run.history, run.history.now + TIMEOUT

    def wait_until(condition: Callable[[], Any], interval: float) -> None:
        while not condition() and history.now < deadline:
            time.sleep(interval)

    def enqueue(version: int) -> Any:
        handler = run.inspector.handlers["member"].using(ordered_by=job.name, tags=[f"{job.name}-{version}-level-0"])
        handler = handler.using(partition=job.name, **job.retentions[0])
        return handler.enqueue(job.name, version, [], job.links, version == 1 and job.route in RETRIES, job.retentions)

    def stored_records() -> list[TaskInfo]:
        return [task for version in (1, 2) for task in run.inspector.tasks(tag=f"{job.name}-{version}-level-0")]

    def records() -> list[TaskInfo]:
        """Return the stored records, and the last record that any process has read of each deleted task."""
        tasks = {task.id: task for task in stored_records()}
        for task in list(history.read_records.values()):
            if task.handler == "member" and task.args[0] == job.name and task.id not in tasks:
                # No process reads the end of a run that succeeds.
                is_unread = not task.state.terminal and not task.args[2] and job.retentions[0]["retention"] is not None
                tasks[task.id] = replace(task, state=TaskState.SUCCEEDED) if is_unread else task
        return list(tasks.values())

    def has_ended(task_id: str) -> bool:
        return (task := run.read_record(task_id)) is None or task.state.terminal

    def has_leaf_begun(version: int) -> bool:
        starts = (item.value.args for item in history.observed("member began", job.name))
        return any(args[1] == version and len(args[2]) == len(job.links) for args in starts)

    first, is_purge = enqueue(1), job.route.startswith("purge")
    if not is_purge:
        enqueue(2)
    wait_until(lambda: has_leaf_begun(2 if job.route in RETRIES else 1), 0.05)
    time.sleep(Random(run.scenario.seed).random() / 4)
    target = next((task for task in records() if task.args[1:3] == [1, [0] * job.level]), first)
    history.observe("job action", job.name, job)
    with suppress(TaskNotFound):  # the target has ended, and has been deleted
        persist("job", _action(app, job, target.id))
    if is_purge:
        enqueue(2)
    if job.route == "retry" and not is_retried_as_a_whole(job):
        wait_until(lambda: has_ended(target.id), 0.5)
        persist("job", app.handle(first.id).retry)
    wait_until(lambda: all(task.state.terminal for task in stored_records()), 1)
    history.observe("job ended", job.name, (job, records()))


def is_retried_as_a_whole(job: Job) -> bool:
    """Return whether the operator's retry reopens the run. That of a child does not reopen its parent."""
    return job.route in RETRIES and all(link == STEP for link in job.links[: job.level])


def _action(app: App, job: Job, target_id: str) -> Callable[[], object]:
    members = app.tasks(tag=f"{job.name}-1-level-{job.level}")  # tags are inherited
    return {
        "cancel": app.handle(target_id).cancel,
        "cancel all": members.cancel_all,
        "purge the customer": app.partition(FAMILY_QUEUE, job.name).purge,
        "purge the order": app.partition(FAMILY_QUEUE, f"!{job.name}").purge,
        "retry": app.handle(target_id).retry,
        "retry all": members.retry_all,
    }[job.route]
