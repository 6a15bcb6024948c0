"""A small service with three customers, whose store and handlers' records outlive its apps."""

import itertools
import json
import re
from collections.abc import Callable
from typing import Any, NamedTuple

from click.testing import CliRunner

from taskmq import App, Dead, Retry, TaskInfo, current
from taskmq.cli.main import cli

CUSTOMERS, QUEUES = ("acme", "bolt", "crest"), ("default", "mail")
_TIME = re.compile(r"\d{4}-\d\d-\d\d[T ][\d:.+Z]+|\d\d:\d\d(:\d\d)?|(\b[\d.,]+ ?(ms|s|min|m|h|d)\b ?)+")


class Location(NamedTuple):
    """An empty store. ``restore`` replaces its contents with a backup of them."""

    url: str
    credentials: str | None = None
    restore: Callable[[], None] | None = None


class Service:
    """The state of one run of the story. ``faults`` lists the broken promises that need no comparison."""

    def __init__(self, create_store: Callable[[], Location], *, uses_server_subset: bool) -> None:
        self.create_store = create_store
        self.uses_server_subset = uses_server_subset
        self.location = create_store()
        self.earlier_locations: list[Location] = []
        self.completed_labels: list[str] = []
        self.faults: list[str] = []
        self.is_fixed = False
        self._labels_by_id: dict[str, str] = {}
        self._numbers = itertools.count()

    def open(self) -> App:
        """Create a new app, as a restarted process does."""
        credentials = {"credentials": self.location.credentials} if self.location.credentials else {}
        self.app = app = App(self.location.url, **credentials)

        @app.task(name="job", retry=Retry(max_attempts=3))
        def job(label: str) -> int:
            if "bad" in label and not self.is_fixed:
                raise Dead("invalid")
            self.completed_labels.append(label)
            return 1

        @app.task(name="total")
        def total(label: str, parts: list[int]) -> int:
            return sum(parts)

        @app.task(name="album")
        def album(label: str) -> Any:
            return total.step(f"{label}+", [job.step(f"{label}.{number}") for number in range(2)])

        @app.task(name="export", retry=Retry(max_attempts=3))
        def export(label: str) -> int:
            child = current().spawn("part", job.message(f"{label}.child"))
            current().receive("approval", timeout="1d")
            return current().result(child)

        self.job, self.total, self.album, self.export = job, total, album, export
        return app

    def command(self, line: str) -> tuple[int, str]:
        """Run a command on the current store, and return its exit code and its output."""
        variables = {"TASKMQ_URL": self.location.url, "TASKMQ_CREDENTIALS_FILE": self.location.credentials}
        result = CliRunner().invoke(cli, line.split(), env=variables, prog_name="taskmq", catch_exceptions=False)
        return result.exit_code, result.output

    def new_label(self, text: str) -> str:
        return f"{text}#{next(self._numbers):03}"

    def enqueue(self, customer: str, text: str, **options: Any) -> None:
        self.job.using(partition=customer, **options).enqueue(self.new_label(f"{customer}/{text}"))

    def label_of(self, task: TaskInfo) -> str:
        has_label = task.args and isinstance(task.args[0], str)
        return self._labels_by_id.setdefault(task.id, task.args[0] if has_label else task.handler)

    def tasks(self, **filters: Any) -> list[TaskInfo]:
        return sorted(self.app.tasks(**filters), key=lambda task: (self.label_of(task), task.created_at))

    def unfinished_tasks(self, **filters: Any) -> list[TaskInfo]:
        return [task for task in self.tasks(**filters) if not task.state.terminal]

    def settings(self) -> dict[str, Any]:
        """Return everything that an operator has set."""
        settings: dict[str, Any] = {f"settings of {queue}": self.app.queue(queue).stats().config for queue in QUEUES}
        for info in (info for customer in CUSTOMERS for info in self.app.customer(customer).info()):
            if info.paused or info.is_configured:
                plan = (info.weight, info.max_running, info.rate) if info.is_configured else None
                settings[f"plan of {info.code} in {info.queue}"] = info.paused, plan
        if not self.uses_server_subset:
            settings["limit settings"] = self.command("limit settings --json")
            settings["paused keys"] = [info.key for info in self.app.limits() if info.paused_until]
        return settings

    def observe(self) -> dict[str, Any]:
        """Return everything that must be equal on all stores."""
        facts = self.settings()
        for task in self.tasks():
            description = task.state.name, task.queue, task.partition, task.customer, task.result, task.reason
            facts.setdefault(f"task {self.label_of(task)}", []).append(description)
        for info in (info for customer in CUSTOMERS for info in self.app.customer(customer).info()):
            facts[f"customer {info.code} in {info.queue}"] = info.weight, info.max_running, info.rate
        for row in map(json.loads, self.command("customer list --json")[1].splitlines()):
            facts[f"row of {row['customer']} in {row['queue']}"] = row["waiting"], row["running"]
        for queue in QUEUES:
            stats = self.app.queue(queue).stats()
            facts[f"counts of {queue}"] = stats.ready, stats.running, stats.dead
        return facts

    def normalize(self, value: object) -> str:
        """Return a value as text without ids, times and addresses."""
        text = re.sub(r"[0-9a-f]{32}", lambda match: self._labels_by_id.get(match[0], "ID"), str(value))
        return re.sub(r" +", " ", _TIME.sub("TIME", re.sub(r"[\w+]+://\S+", "URL", text)))
