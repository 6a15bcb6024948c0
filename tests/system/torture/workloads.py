"""The workloads that run in addition to the producers' plain and ordered tasks.

``queues``     ordered and plain tasks in six more queues, which a Redis Cluster spreads over all its masters
``customers``  orders of customers that have limits, enqueued one task at a time
``workflows``  a fan-in, returned steps, a failure and a final step, in the same six queues
``schedules``  two schedules that tick every second
``checkpoints``  tasks with four checkpoints, a sleep and a message (long_tasks.py)
``credits``      tasks that insert a row and complete themselves in the same transaction, on SQL stores

A run passes the names to its processes in the environment variable ``TORTURE_WORKLOADS``.
"""

import os
from typing import Any, NamedTuple

lazy from taskmq import App

NO_DELAYS = "no-delays"
"""Passed along with the workloads when a store cannot keep its promises for delayed tasks."""
VARIABLE = "TORTURE_WORKLOADS"
WORKLOADS = ("queues", "customers", "workflows", "schedules", "checkpoints", "credits")
QUEUES = tuple(f"spread{number}" for number in range(6))
SCHEDULES = ("first", "second")
TICK_SECONDS = 1


def supported(store: str) -> tuple[str, ...]:
    """Return the workloads that a store can run. A server accepts workflows and schedules only over its own API."""
    if store in ("server", "websocket"):
        return ("checkpoints",) if store == "server" else ()
    if store.startswith("rabbitmq"):
        return ("queues", "schedules")
    return tuple(name for name in WORKLOADS if name != "credits" or not store.startswith("redis"))


def chosen() -> list[str]:
    """Return the workloads of the run that started this process."""
    return os.environ.get(VARIABLE, "").split()


class Workflow(NamedTuple):
    """A workflow that is not started yet.

    ``value``  the final step
    ``needs``  for each step that must run, the steps that must have finished before it starts
    """

    value: Any
    needs: dict[str, list[str]]


def build_workflow(app: App, name: str, number: int) -> Workflow:
    """Build a workflow whose refs begin with ``name``. In every second one, a failure blocks the merge."""
    from taskmq import ended

    def step(handler: str, ref: str, offset: int, *results: Any, **options: Any) -> Any:
        queue = QUEUES[(number + offset) % len(QUEUES)]
        return app.ref(handler, queue=queue).using(**options).step(f"{name}.{ref}", *results)

    fails = number % 2 == 1
    left = step("work.fail" if fails else "work.plain", "left", 0)
    right = step("work.expand", "right", 1, ordered_by=f"expand-{number % 3}")
    merge = step("work.plain", "merge", 2, left, right)
    final = step("work.plain", "final", 3, after=ended(merge))
    parts = ["left", "right", "right.child"]
    needs = {"left": [], "right": [], "right.child": ["right"], "final": parts if fails else ["merge"]}
    if not fails:
        needs["merge"] = parts
    return Workflow(
        final, {f"{name}.{ref}": [f"{name}.{dependency}" for dependency in before] for ref, before in needs.items()}
    )


def add_schedules(app: App) -> None:
    """Store the schedules. Each makes up all missed ticks, so a gap is a lost task."""
    for name, queue in zip(SCHEDULES, QUEUES, strict=False):
        message = app.ref("work.tick", queue=queue).message(name)
        app.schedule(name, message, every=TICK_SECONDS, misfire="all", overlap="allow")
