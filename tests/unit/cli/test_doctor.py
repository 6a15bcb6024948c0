"""``taskmq doctor`` and ``app.doctor()`` report each injected fault with the same text."""

import os
import re
import sqlite3
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from taskmq import App, ConfigError
from taskmq._app.doctor import examine, facts
from taskmq._config.app_config import Config
from taskmq._handlers.hooks import Hooks
from taskmq._jobs.workflows.plan import Plan
from taskmq._model.durations import Moment
from taskmq._model.message import Message
from taskmq._stores.base import (
    MAX_SCANNED,
    Enqueue,
    Finding,
)
from taskmq.cli.target import Target, open_app
from tests.unit.cli.conftest import forget_modules
from tests.unit.cli.doctor_faults import (
    FAULTS,
    HOUR,
    URL,
    Fault,
    FaultSetup,
    broken_start,
)
from tests.unit.cli.project import Taskmq

SHOP = """
from taskmq import App, QueueConfig
app = App("sqlite:///shop.db", queues={"mail": QueueConfig(weight=3)})

@app.task(queue="mail", timeout="30s")
def send(to: str) -> None: ...

@app.task(queue="mail", timeout="30s")
async def fetch(url: str) -> None: ...
"""


@pytest.fixture
def fault_setup(project: Path) -> Iterator[FaultSetup]:
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        yield FaultSetup(patch, stack)


# ── the faults ───────────────────────────────────────────────────────────────────────────────────────────────────────


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: f"{fault.make.__name__}-{fault.check}")
def test_injected_fault_is_detected(taskmq: Taskmq, fault_setup: FaultSetup, fault: Fault) -> None:
    """Each made fault is found by ``app.doctor()`` and by ``taskmq doctor``, which fails exactly for errors."""
    Path("shop.py").write_text(SHOP)
    fault.make(fault_setup)
    app = "shop" if fault.url is None else fault.url.removeprefix("app ")
    arguments = ("--url", fault.url) if fault.url is not None and app == fault.url else (app,)
    forget_modules(Path.cwd())
    findings = in_library(arguments)
    hits = [finding for finding in findings if finding.check == fault.check and re.search(fault.text, finding.text)]
    assert [finding.level for finding in hits] == [fault.level], findings
    assert re.search(fault.fix, hits[0].fix)
    follows = {"damaged_pages": {"store"}, "broken_start": {"backlog"}}.get(fault.make.__name__, set())
    assert [finding for finding in findings if finding.check not in {fault.check, "workers", *follows}] == [], (
        "and nothing else"
    )
    ran = taskmq("doctor", *arguments, "--json")
    printed_findings = [
        finding for finding in ran.json if finding["check"] == fault.check and re.search(fault.text, finding["text"])
    ]
    assert [(finding["level"], bool(re.search(fault.fix, finding["fix"]))) for finding in printed_findings] == [
        (fault.level, True)
    ]
    assert (ran.code, ran.err) == (1 if any(finding.level == "error" for finding in findings) else 0, "")


def in_library(arguments: tuple[str, ...]) -> list[Finding]:
    target = Target(url=arguments[1]) if len(arguments) == 2 else Target(app=arguments[0])
    try:
        app = open_app(target)
    except ConfigError as error:
        return [facts.unusable(error)]
    with app:
        return app.doctor()


def test_healthy_store_has_no_findings(taskmq: Taskmq, fault_setup: FaultSetup) -> None:
    Path("shop.py").write_text(SHOP)
    store = fault_setup.store()
    fault_setup.work(store)
    fault_setup.enqueue(store, count=2, partition="p")
    ran = taskmq("doctor", "shop")
    assert (ran.code, ran.out) == (0, "no problems found\n")
    assert ran.err == ""
    assert taskmq("doctor", "shop", "--json").out == ""


def test_errors_come_first(fault_setup: FaultSetup, taskmq: Taskmq) -> None:
    fault_setup.enqueue(fault_setup.store(), count=1)
    ran = taskmq("doctor", "--url", f"{URL}?synchronous=normal")
    assert [row[:2] for row in ran.table] == [["error", "workers"], ["warning", "durability"]]
    assert ran.code == 1


def test_doctor_does_not_modify_store(fault_setup: FaultSetup, taskmq: Taskmq) -> None:
    fault_setup.store()
    taskmq("doctor", "--url", URL)
    with closing(sqlite3.connect("shop.db")) as connection:
        for table in ("locks", "queues", "tasks", "workers"):
            assert connection.execute(f"SELECT count(*) FROM taskmq_{table}").fetchone() == (0,)


def test_doctor_does_not_create_store(taskmq: Taskmq, project: Path) -> None:
    """Where nothing names a store and there is none, doctor says so and makes no database."""
    ran = taskmq("doctor")
    assert (ran.code, ran.out) == (2, "")
    assert "no store is configured" in ran.err
    assert os.listdir() == []


def test_the_app_may_be_given_once(taskmq: Taskmq, project: Path) -> None:
    ran = taskmq("doctor", "shop", "--app", "shop")
    assert (ran.code, "given twice" in ran.err) == (2, True)


def test_a_short_lease_of_the_app_is_found() -> None:
    with App(Config(url="memory://", lease=1.0)) as app:
        assert [(finding.check, finding.level) for finding in examine(app)][1:] == [("lease", "warning")]


def test_delayed_task_is_not_clock_skew(fault_setup: FaultSetup) -> None:
    store = fault_setup.store()
    fault_setup.work(store)
    message = Message(
        id=f"{store.now() // 1000:012x}7" + "0" * 19,
        queue="mail",
        handler="shop.send",
        body=b"{}",
        run_after=Moment(HOUR, relative=True),
    )
    store.enqueue(Enqueue(messages=[message]))
    with App(URL) as app:
        assert app.doctor() == []


def test_incomplete_workflow_start_is_found_past_first_page(fault_setup: FaultSetup) -> None:
    """Doctor finds a start that broke off behind more waiting steps than a page has; the quick look stops before."""
    step = App("memory://").ref("shop.send", queue="mail").step
    first = step()
    Plan([step(first) for _ in range(MAX_SCANNED)]).start(fault_setup.store(ago=2 * HOUR), {}, Hooks())
    broken_start(fault_setup)
    with App(URL) as app:
        finding_counts = [
            [finding.check for finding in examine(app, quick=quick)].count("workflows") for quick in (False, True)
        ]
    assert finding_counts == [1, 0]
