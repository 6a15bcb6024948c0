"""The setting ``defaults`` restores the meanings of 1.0, and changes nothing unless it is set."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from taskmq import App, ConfigError, Dead, Partition, TaskFinished, current
from taskmq.testing import Sandbox
from tests.cli.project import Taskmq
from tests.support.waiting import until

URL = "sqlite:///defaults.db?synchronous=off"


@pytest.mark.parametrize("value", ["2.0", "1", 1.2, "", None, ["1.2"]])
def test_unknown_value_is_rejected_with_the_choices(value: object) -> None:
    with pytest.raises(ConfigError, match=r'"1\.0", "1\.1", "1\.2"'):
        App("memory://", defaults=value)


def test_unknown_value_in_the_environment_names_the_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    assert App("memory://").config.defaults == "1.1"
    monkeypatch.setenv("TASKMQ_DEFAULTS", "2")
    with pytest.raises(ConfigError, match="TASKMQ_DEFAULTS"):
        App("memory://")


@pytest.mark.parametrize(("defaults", "inherits"), [("1.0", False), ("1.1", True), ("1.2", True)])
def test_steps_inherit_from_1_1_on(defaults: str, inherits: bool) -> None:
    with App("memory://", defaults=defaults) as app, Sandbox(app) as tasks:
        row = app.task(name="row")(lambda: None)
        dispatch = app.task(name="dispatch", priority=9)(lambda: [row.step()])
        returned = dispatch.using(partition=Partition("acme", max_running=1), tags=["a"]).enqueue()
        started = app.start([row.step()], priority=9, tags=["a"])
        tasks.run()
        (first,), (second,) = returned.steps(), started.steps()
    assert (first.priority, first.partition, list(first.tags)) == ((9, "acme", ["a"]) if inherits else (0, None, []))
    assert (second.priority, list(second.tags)) == ((9, ["a"]) if inherits else (0, []))


def reject() -> None:
    current().receive("first")
    raise Dead("out of stock")


def test_failed_task_takes_no_new_message_in_1_0(taskmq: Taskmq, monkeypatch: pytest.MonkeyPatch) -> None:
    with App(URL, defaults="1.0") as app:
        handle = app.task(name="reject")(reject).enqueue()
        handle.send("first", 1)
        with app.worker():
            until(lambda: handle.state() == "FAILED")
        handle.send("first", 1)
        for send in (handle.send, handle.post):
            with pytest.raises(TaskFinished):
                send("approval", True)
    assert taskmq("task", "send", "--url", URL, handle.id, "kept").code == 0
    monkeypatch.setenv("TASKMQ_DEFAULTS", "1.0")
    assert taskmq("task", "send", "--url", URL, handle.id, "approval").code != 0


def test_pipes_get_the_listings_of_1_0(taskmq: Taskmq, project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with App(URL) as app:
        task = app.task(name="reject")(reject)
        with app.worker():
            handle = task.enqueue()
            until(lambda: handle.state() == "RETRYING")
        app.start(task.step(), key="order-7")

    def listings() -> tuple[str, str]:
        tasks, workflows = (taskmq(noun, "list", "--url", URL).out.splitlines() for noun in ("task", "workflow"))
        return tasks[-1].split("\t")[1], workflows[0].split("\t")[4]

    assert listings() == ("waiting for a message", "priority")
    monkeypatch.setenv("TASKMQ_DEFAULTS", "1.0")
    assert listings() == ("RETRYING", "key")


@pytest.mark.parametrize(("defaults", "queues"), [("1.0", ["celery", "mail"]), ("1.1", ["celery"])])
def test_celery_worker_serves_routed_queues_in_1_0(defaults: str, queues: list[str], project: Path) -> None:
    (project / "routed.py").write_text(
        "import taskmq.celery, celery\n"
        "app = celery.Celery('routed', broker='taskmq://')\n"
        "app.conf.task_routes = {'mail': {'queue': 'mail'}}\n"
        "@app.task(name='mail')\n"
        "def mail(): pass\n"
    )
    program = (
        "from taskmq.cli.target import load_app\nprint(*load_app('routed:app').worker(pool='threads').options.queues)"
    )
    (project / "show.py").write_text(program)
    environment = os.environ | {"TASKMQ_DEFAULTS": defaults, "TASKMQ_URL": URL}
    printed = subprocess.run([sys.executable, "show.py"], env=environment, capture_output=True, text=True, check=True)
    assert printed.stdout.split() == queues
