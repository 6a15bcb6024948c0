"""The rule for every action: its preview, its effect and its notice agree, and Undo restores the earlier state."""

import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

import pytest

from taskmq import App, Retry
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._stores.base import Claim
from taskmq.outcome import Ack, Dead
from taskmq.outcome import Retry as RetryOutcome
from taskmq.web.actions import ACTIONS, FORM_ACTIONS
from taskmq.web.http import Response
from tests.support.waiting import until
from tests.unit.web.shop import Visitor, end, finish, forms, links, opened, text, worker

HOUR = 3_600_000_000


class Case(NamedTuple):
    """An action, the page and the link that lead to its form, and what it must do.

    ``changes`` are the names in ``state_of`` that change, and ``scope`` is a part of the notice. ``{name}`` stands for
    the id of the task with that name.
    """

    action: str
    page: str
    changes: str
    scope: str
    link: str = ""
    typed: Mapping[str, str] = {}
    prepare: Callable[[App], object] = lambda app: None
    has_undo: bool = False
    left: str = ""


def pause_acme(app: App) -> None:
    app.customer("acme").pause()


def give_plan(app: App) -> None:
    app.customer("acme").configure(max_running=3)


def give_budget(app: App) -> None:
    app.customer("acme", queue="mail").configure(budget="100/d")


ACME, IN_MAIL, ORDER = "/partitions?code=acme", "/partitions?code=acme&queue=mail", "/partitions?queue=hooks&code=!a"
ELSEWHERE = "acme/hooks acme/jobs acme/sync acme/empty acme/default acme/later"
EVERYWHERE = f"acme/mail {ELSEWHERE}"
FAILED, SELECTED = "bounce-1 bounce-2", {"task_{bounce-1}": "on", "task_{later}": "on"}
CASES = [
    Case("pause_queue", "/queues/mail", "mail", "Queue mail is paused", has_undo=True),
    Case("resume_queue", "/queues/mail", "mail", "mail", prepare=lambda app: app.queue("mail").pause(), has_undo=True),
    Case("delete_queue", "/queues/empty", "empty", "queue empty", link="delete_queue"),
    Case("settings", "/queues/mail/settings", "mail", "mail are changed: weight", typed={"weight": "4"}),
    Case("pause_partition", ACME, EVERYWHERE, "acme is paused in all queues", has_undo=True),
    Case("pause_partition", IN_MAIL, "acme/mail", "acme is paused in queue mail", has_undo=True),
    Case(
        "pause_partition", ACME, ELSEWHERE, "in all queues", prepare=lambda app: app.partition("mail", "acme").pause()
    ),
    Case("resume_partition", ACME, EVERYWHERE, "in all queues", prepare=pause_acme, has_undo=True),
    Case("resume_partition", IN_MAIL, "acme/mail", "in queue mail. It stays paused", prepare=pause_acme, has_undo=True),
    Case(
        "resume_partition", ACME, "acme/mail", "all queues", prepare=lambda app: app.partition("mail", "acme").pause()
    ),
    Case("configure_partition", ACME, EVERYWHERE, "rate of customer acme in all queues", typed={"rate": "5/m"}),
    Case("configure_partition", IN_MAIL, "acme/mail", "weight of customer acme in queue mail", typed={"weight": "2"}),
    Case("add_credit", IN_MAIL, "credit", "Added 1,500 to the credit", typed={"credit": "1500"}, prepare=give_budget),
    Case("reset_partition", ACME, EVERYWHERE, "customer acme in all queues", prepare=give_plan),
    Case("reset_partition", IN_MAIL, "acme/mail", "customer acme in queue mail", prepare=give_plan),
    Case("release_head", ORDER, "head !a", "order !a in queue hooks"),
    Case("skip_head", ORDER, "!a", "order !a in queue hooks", link="skip_head"),
    Case("pause_limit", "/limits?key=api", "api", "Limit api is paused"),
    Case("resume_limit", "/limits?key=api", "api", "api is resumed", prepare=lambda app: app.limit("api").pause("10m")),
    Case("pause_handler", "/handlers", "handlers", "is paused", has_undo=True),
    Case(
        "resume_handler",
        "/handlers",
        "handlers",
        "send",
        prepare=lambda app: app.handler("send").pause(),
        has_undo=True,
    ),
    Case("pause_schedule", "/schedules", "nightly", "Schedule nightly", has_undo=True),
    Case(
        "resume_schedule",
        "/schedules",
        "nightly",
        "nightly",
        prepare=lambda app: app.schedule("nightly").pause(),
        has_undo=True,
    ),
    Case("run_schedule", "/schedules", "new", "schedule nightly"),
    Case("enqueue", "/enqueue?handler=report", "new", "enqueued"),
    Case("retry_task", "/tasks/{bounce-1}", "bounce-1", "Retried task"),
    Case("run_task", "/tasks/{later}", "later", "Made task"),
    Case("cancel_task", "/tasks/{later}", "later", "Cancelled task", link="cancel_task"),
    Case("delete_task", "/tasks/{bounce-1}", "bounce-1", "Deleted the record", link="delete_task"),
    Case("retry_workflow", "/workflows/{failed-job}", "failed-job", "steps of workflow"),
    Case("retry_workflows", "/", "failed-job", "1 workflow"),
    Case("cancel_workflow", "/workflows/{job}", "job step", "Cancelled workflow", link="cancel_workflow"),
    Case("selected", "/tasks", "bounce-1", "selected", typed={**SELECTED, "do": "retry"}, left="1 not failed"),
    Case("selected", "/tasks", "later", "selected", typed={**SELECTED, "do": "run"}, left="1 not waiting for"),
    Case("selected", "/tasks", "later", "selected", typed={**SELECTED, "do": "cancel"}, left="1 already finished"),
    Case("bulk/retry", "/failures", FAILED, "of send in queue mail", link="retry.*Bounce", left="1 replaced"),
    Case("bulk/retry", "/", "head !a", "that hold their orders in all queues", link="held"),
    Case("bulk/delete", "/failures", f"{FAILED} moved", "of send in queue mail", link="delete.*Bounce"),
    Case("bulk/run", "/failures", "backoff", "retrying tasks of pull in queue sync", link="bulk/run"),
    Case("bulk/cancel", ACME, "ready later behind backoff", "acme in all queues", link="cancel", left="1 running"),
    Case("bulk/cancel", IN_MAIL, "ready later", "acme in queue mail", link="cancel", left="1 running"),
    Case("bulk/cancel", "/queues/mail", "ready later other reminder", "in queue mail", link="cancel", left="1 running"),
]


@pytest.fixture
def shop() -> Iterator[tuple[App, dict[str, str]]]:
    """An app with a target for each action, and the ids of its tasks by name."""
    with App("memory://") as app:
        app.every("1d", name="nightly")(app.task(name="report")(lambda: None))
        app.schedule("nightly").info()
        app.store.heartbeat(worker(handlers=["send", ROOT], version="4.0.0"), HOUR)
        for name in ("empty", "default"):
            app.queue(name).configure(weight=2)
        app.queue("hooks").configure(on_dead="hold")
        failed_job = app.start([app.ref("step", queue="jobs").step()])
        end(app, "jobs", Dead("failed", "KeyError: 'x'"), 1)
        with app.worker(queues=["jobs"]):
            until(lambda: failed_job.state() == "FAILED")
        job = app.start([app.ref("step", queue="jobs").step()])
        ids = {"failed-job": failed_job.id, "job": job.id, "step": next(job.steps()).id}
        ids["failed-step"] = next(failed_job.steps()).id
        send = app.ref("send", queue="mail", partition="acme")
        ids |= {name: send.enqueue().id for name in FAILED.split()}
        reminder = app.ref("send", queue="mail").using(key="visit-1", replace=True)
        ids["moved"] = reminder.enqueue().id
        end(app, "mail", Dead("failed", "Bounce: mailbox is full"), 3)
        ids["unrelated"] = send.enqueue().id
        end(app, "mail", Dead("failed", "Timeout: no answer"), 1)
        ids["running"] = send.enqueue().id
        app.store.claim(Claim(queues=["mail"], limit=1, worker="w1"))
        ids |= {"ready": send.enqueue().id, "later": send.using(delay="1h").enqueue().id}
        ids |= {
            "other": send.using(partition="acme-eu").enqueue().id,
            "reminder": reminder.using(delay="1h").enqueue().id,
        }
        ids |= {name: send.using(queue="hooks", ordered_by="a").enqueue().id for name in ("head", "behind")}
        end(app, "hooks", Dead("failed", "Gone: 410"), 1)
        ids["backoff"] = app.ref("pull", queue="sync", partition="acme", retry=Retry(max_attempts=9)).enqueue().id
        for delay in (0, 0, HOUR):
            end(app, "sync", RetryOutcome(delay, "KeyError: 'x'"), 1)
        yield app, ids


def state_of(app: App, ids: Mapping[str, str]) -> dict[str, Any]:
    """Return everything that an action can change, by name."""
    names = {task_id: name for name, task_id in ids.items()}
    state: dict[str, Any] = {names.get(task.id, "new"): task.state for task in app.tasks()}
    state |= {queue.name: asdict(queue.config) for queue in app.store.stats()}
    for info in app.customer("acme").info():
        if info.paused or info.is_configured:
            state[f"acme/{info.queue}"] = info.paused, info.weight, info.max_running, info.rate
    return state | {
        "credit": sum(info.credit for info in app.customer("acme").info()),
        "acme/later": app.store.customer_record("acme"),
        "!a": [info.code for info in app.store.partitions("hooks", ["!a"], stopped=True)],
        "api": [info.paused_until for info in app.store.busy_limits(["api"])],
        "handlers": list(app.store.paused_handlers()),
        "nightly": app.schedule("nightly").info().status == "paused",
    }


def form_of(page: Response, action: str) -> dict[str, str]:
    """Return the first form that can send an action. Reset is a second button in the form of the plan."""
    assert f'action="/do/{action}"' in page.body.decode()
    return next(fields for path, fields in forms(page) if path == f"/do/{action}".replace("reset", "configure"))


def open_form(visitor: Visitor, case: Case, ids: Mapping[str, str]) -> tuple[Response, dict[str, str]]:
    """Go to the last page before the action, and return it with the fields that it sends."""
    page = visitor.get(case.page.format_map(ids))
    if case.link:
        page = visitor.get(next(link for link in links(page) if re.search(case.link, link)))
    fields = form_of(page, case.action) | {name.format_map(ids): value for name, value in case.typed.items()}
    if fields.get("do") == "cancel":
        page = visitor.post("/do/selected", **fields)
        fields = form_of(page, case.action)
    return page, fields


def test_every_action_has_a_case() -> None:
    assert {case.action for case in CASES} == {*ACTIONS, *FORM_ACTIONS}


@pytest.mark.parametrize("case", CASES, ids=lambda case: case.action)
def test_action_does_what_its_preview_and_notice_say(shop: tuple[App, dict[str, str]], case: Case) -> None:
    app, ids = shop
    case.prepare(app)
    before, expected_changes = state_of(app, ids), set(case.changes.split())
    with opened(app) as visitor:
        preview, fields = open_form(visitor, case, ids)
        assert state_of(app, ids) == before
        page = finish(visitor, visitor.post(f"/do/{case.action}", **fields | {"pace": "1"}))
        after = state_of(app, ids)
        assert {name for name in {*before, *after} if before.get(name) != after.get(name)} == expected_changes

        (notice,) = re.findall(rb'data-key="notice">(.*?)</div>', page.body)
        notice = Response(body=notice)
        has_preview = case.action.startswith("bulk") or "confirmed" in fields
        statements = [text(notice), text(preview)] if has_preview else [text(notice)]
        assert case.scope in text(notice)
        for statement in statements if case.action.startswith(("bulk", "selected")) else ():
            assert re.findall(r"(\d+) tasks?", statement)[0] == str(len(expected_changes & ids.keys()))
            assert ("Not included" in statement, case.left in statement) == (bool(case.left), True)
            assert case.action == "selected" or case.scope in statement

        if expected_changes != {"new"}:
            visitor.post(f"/do/{case.action}", **fields)
            assert state_of(app, ids) == after, "sending the form again changes nothing"

        assert bool(forms(notice)) == case.has_undo
        for path, undo_fields in forms(notice):
            visitor.post(path, **undo_fields)
            assert state_of(app, ids) == before


@pytest.mark.parametrize(
    ("order", "on_dead", "statement", "sequence"),
    [
        ("a", "hold", "holds its order, and runs first there", ["failed", "later"]),
        ("a", "continue", "runs after the tasks that were enqueued in its order since", ["later", "failed"]),
        (None, "hold", "Each goes to the end of hooks, behind 1 others", ["later", "failed"]),
    ],
)
def test_retry_has_the_sequence_of_its_preview(order, on_dead, statement, sequence) -> None:
    with App("memory://") as app, opened(app) as visitor:
        app.queue("hooks").configure(on_dead=on_dead)
        send = app.ref("send", queue="hooks", ordered_by=order)
        names = {send.enqueue().id: name for name in ("failed", "later")}
        end(app, "hooks", Dead("failed", "Gone"), 1)
        preview = visitor.get("/bulk/retry?queue=hooks")
        assert statement in text(preview)
        assert len(re.findall("first there|enqueued in its order since|to the end of", text(preview))) == 1
        finish(visitor, visitor.post("/do/bulk/retry", **form_of(preview, "bulk/retry")))
        started = []
        for _ in names:
            end(app, "hooks", Ack(), 1)
            started += [names[task.id] for task in app.tasks(state="SUCCEEDED") if names[task.id] not in started]
        assert started == sequence


@pytest.mark.parametrize("is_selection", [True, False])
def test_cancellation_of_a_workflow_has_the_scope_of_its_preview(is_selection: bool) -> None:
    with App("memory://") as app, opened(app) as visitor:
        app.store.heartbeat(worker(handlers=[ROOT]), HOUR)
        root = app.start([app.ref("step", queue="jobs").step(number) for number in range(3)])
        if is_selection:
            action, preview = "selected", visitor.post("/do/selected", do="cancel", **{f"task_{root.id}": "on"})
        else:
            action, preview = "cancel_task", visitor.get(f"/confirm/cancel_task?task={root.id}")
        page = visitor.follow(visitor.post(f"/do/{action}", **form_of(preview, action)))
        assert all("with them: 3 steps or children in queue jobs" in text(each) for each in (preview, page))
        assert len(list(app.tasks(state="CANCELLED"))) == 4
