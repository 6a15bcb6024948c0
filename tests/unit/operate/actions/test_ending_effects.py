"""Every ending, crossed with its effects on the task's order, key, hooks and schedule, and on a later retry."""

import re
from pathlib import Path
from typing import NamedTuple

import pytest

from taskmq import App, Dead, Debounce, Defer, QueueConfig, Retry, current, failed, optional
from taskmq._jobs.endings.deletions import delete_tasks
from taskmq._jobs.endings.retention import delete_retired_records
from taskmq._jobs.endings.workflow_recovery import recover_workflows
from taskmq._stores.base import Settlement
from taskmq._stores.common.aborted import DECLARATION_TTL
from taskmq._worker.execution.deaths import settle_and_react
from taskmq._worker.execution.executor import Executor
from taskmq.testing import Sandbox


class Row(NamedTuple):
    order: str
    key: str
    hook: str
    retry: str


TABLE = {
    "fails": Row("is held", "is kept", "dead", "yes"),
    "fails in an order until its time is up": Row("is held", "is kept", "dead", "yes"),
    "fails, and its failed(…) step begins": Row("is held", "is kept", "dead", "by id"),
    "fails, and is skipped": Row("continues", "is kept", "dead", "by id"),
    "fails, and is replaced": Row("continues", "is taken over", "dead", "no"),
    "fails, and a newer debounced call supersedes it": Row("continues", "is taken over", "dead", "no"),
    "fails, and is deleted or erased": Row("continues", "is freed", "dead", "no"),
    "is skipped while it waits": Row("continues", "is kept", "aborted", "by id"),
    "expires, or is cancelled or purged, before its first start": Row("continues", "is freed", "aborted", "no"),
    "expires, or is cancelled or purged, after a start": Row("continues", "is kept", "aborted", "no"),
}
FAILS, OUT_OF_TIME, COMPENSATED, SKIPPED, REPLACED, SUPERSEDED, DELETED, UNSTARTED_SKIP, UNSTARTED, STARTED = TABLE
ENDINGS = {
    "failure": FAILS,
    "failure until the expiry": OUT_OF_TIME,
    "compensation": COMPENSATED,
    "skip": SKIPPED,
    "skip of a waiting task": UNSTARTED_SKIP,
    "replacement": REPLACED,
    "supersession": SUPERSEDED,
    "deletion": DELETED,
    "erasure": DELETED,
    **dict.fromkeys(("expiry", "cancellation", "purge"), UNSTARTED),
    **dict.fromkeys(("late expiry", "late cancellation", "late purge"), STARTED),
}
ROLES = ("alone", "step", "child")
CASES = [(ending, role) for ending in ENDINGS for role in ROLES if ending != "compensation" or role == "step"]
DAY = 86_400


class Parcel:
    """A task that packs a parcel in the queue ``parts``, and the job in the default queue that it may belong to."""

    def __init__(self, app, ending, role):
        self.app, self.ending, self.role, self.is_repaired, self.stages = app, ending, role, False, []

        @app.task(name="pack", queue="parts", retry=Retry(max_attempts=50, backoff="fixed", base=40, jitter=False))
        def pack(stage):
            if stage == "pack" and not self.is_repaired:
                if ending.startswith("late"):
                    raise Defer("40s")
                raise OSError("the printer is offline") if ending == "failure until the expiry" else Dead("no printer")
            self.stages.append(stage)

        @app.task(name="job", retry=Retry(max_attempts=1))
        def job(stage):
            self.stages.append("job")
            if role == "child":
                return current().result(current().spawn("pack", self.packing.message(stage)))
            step = self.packing.step(stage)
            if ending == "compensation":
                return [step, optional(pack.using(after=failed(step)).step("refund"))]
            return step

        self.pack, self.job = pack, job
        self.ordered = pack.using(partition="acme", ordered_by="parcel")
        options = {"failed_retention": "30d"} | ({"expires": "60s"} if "expiry" in ending else {})
        self.packing = self.ordered.using(**options)
        if ending == "supersession":
            self.packing = self.packing.using(ordered_by=None)

    def enqueue(self, stage="pack"):
        """Enqueue the task or its job. The call has a key, which a step or child of these tests does not."""
        call = self.packing if self.role == "alone" else self.job.using(partition="acme", failed_retention="30d")
        if self.ending == "supersession":  # the newer call's record is deleted after a day
            return call.using(debounce=Debounce("parcel", wait=0.001)).enqueue(stage)
        return call.using(key="parcel", replace=self.ending == "replacement", retention="30d").enqueue(stage)

    def end(self, task, *, in_bulk):
        """Do what an operator or a producer does after the task has failed, or while it waits."""
        app, order = self.app, self.app.partition("parts", "!parcel")
        match self.ending.removeprefix("late "):
            case "cancellation":
                app.tasks(handler="pack").cancel_all() if in_bulk else app.handle(task.id).cancel()
            case "purge":
                app.queue("parts").purge() if in_bulk else order.purge()
            case "skip" if in_bulk:
                app.partition("parts", "acme").purge()
            case "skip" | "skip of a waiting task":
                assert order.skip_head()
            case "replacement":
                (self.pack if self.role == "alone" else self.job).cancel_key("parcel")
            case "supersession":
                self.enqueue("newer")
            case "deletion":
                assert not (in_bulk and app.tasks(state="FAILED").purge_all())
                assert delete_tasks(app.store, [task.id]) == 1
            case "erasure":
                app.store.mark_reported([task.id])
                assert not app.customer("acme").erase().remaining


def run(shop):
    """Run both queues and the reactions, and return the ids of the tasks that reach the hook ``dead``."""
    dead_ids = []
    for _ in range(3):
        for queue in ("default", "parts"):
            while deliveries := shop.claim(queue):
                item = Settlement(deliveries[0], shop.executor.run(deliveries[0]))
                dead_ids += [death.delivery.id for death in settle_and_react(shop.store, [item], shop.executor.deaths)]
        shop.poll(0.01)
    return dead_ids


@pytest.mark.parametrize("days", [0, 8])
@pytest.mark.parametrize("in_bulk", [False, True], ids=["by id", "in bulk"])
@pytest.mark.parametrize(("ending", "role"), CASES)
def test_ending_has_the_effects_of_its_row(shop, ending, role, in_bulk, days):
    app, row, parcel = shop.app, TABLE[ENDINGS[ending]], Parcel(shop.app, ending, role)
    app.hooks.add("dead", lambda context, outcome: None)
    shop.executor = Executor(app, shop.loop)
    shop.store.configure_queues({"parts": QueueConfig()})
    shop.store.declare_aborted_hook(["parts"], DECLARATION_TTL)
    first = parcel.enqueue()
    shop.poll()
    shop.run()
    (task,) = [task for task in app.tasks(handler="pack") if task.args == ["pack"]]
    dead_ids = [] if ENDINGS[ending] in (UNSTARTED, UNSTARTED_SKIP) else run(shop)
    if ending == "failure until the expiry":
        shop.poll(41)
        dead_ids += run(shop)
    parcel.end(task, in_bulk=in_bulk)
    shop.poll(61)
    dead_ids += run(shop)
    aborted_ids = [task.id for task in shop.store.aborted(["parts"], 10)]
    hooks = ["dead"] * dead_ids.count(task.id) + ["aborted"] * aborted_ids.count(task.id)
    assert hooks == ([] if (role, row.hook) == ("step", "aborted") else [row.hook])

    for seconds in (days * DAY, 1):
        shop.poll(seconds)
        recover_workflows(shop.store)
        delete_retired_records(shop.store)
    if ending == "supersession":
        assert "newer" in parcel.stages
    else:
        parcel.ordered.enqueue("ship")
        run(shop)
        assert ("ship" in parcel.stages) == (row.order == "continues")

    parcel.is_repaired = True
    if in_bulk:
        app.tasks(state="FAILED").retry_all()
    else:
        app.dead_letters("parts").replay(task.id)
    run(shop)
    assert ("pack" in parcel.stages) == (row.retry == "yes" or (row.retry == "by id" and not in_bulk))
    if row.order == "is held" and "pack" in parcel.stages:
        assert parcel.stages.index("pack") < parcel.stages.index("ship")

    if role == "alone":
        assert (parcel.enqueue().id == first.id) == (row.key == "is kept")


@pytest.mark.parametrize(
    ("ending", "role"),
    [case for case in CASES if ENDINGS[case[0]] not in (REPLACED, SUPERSEDED) and case[0] != "erasure"],
)
def test_schedule_continues_after_an_ending(ending, role):
    """A run has no key, so it cannot be replaced or debounced. An erasure deletes the customer's schedules."""
    app = App("memory://")
    parcel = Parcel(app, ending, role)
    with Sandbox(app) as sandbox:
        app.schedule("hourly", (parcel.packing if role == "alone" else parcel.job).message("pack"), every="1h")
        app.queue("parts").pause()
        while not (tasks := list(app.tasks(handler="pack", partition="!parcel"))):
            sandbox.run("15s")
        if ENDINGS[ending] not in (UNSTARTED, UNSTARTED_SKIP):
            app.queue("parts").resume()
            sandbox.run("1s" if ending.startswith("late") else "50s", raise_errors=False)
        parcel.end(tasks[0], in_bulk=False)
        sandbox.run("2m", raise_errors=False)
        app.queue("parts").resume()
        sandbox.run("1h", raise_errors=False)
        run_count = sum(task.args == ["pack"] for task in app.tasks(handler="pack") if task.id != tasks[0].id)
        assert run_count == 1


def test_manual_has_the_same_table():
    page = (Path(__file__).parents[4] / "docs/reference/failure-rules.md").read_text()
    lines = re.search(r"\| The task \| Its order .*?\n\n", page, re.DOTALL)[0].strip().splitlines()[2:]
    rows = [[cell.strip().replace("`", "") for cell in line.strip("|").split("|")] for line in lines]
    assert {name: Row(*cells) for name, *cells in rows} == TABLE
