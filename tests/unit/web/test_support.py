"""What support sees and does in the dashboard: selections, a customer's page, causes of waits, keys and forms."""

import html
import re
from datetime import date
from enum import Enum

import pytest

from taskmq import App, Limit, Partition, Retry
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._operate.actions.partitions import largest_customers
from taskmq._operate.actions.waiting_tasks import WaitingTasks
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack, Dead
from taskmq.outcome import Retry as RetryOutcome
from taskmq.web.failures import kind_of
from taskmq.web.pages.schedules import cron
from tests.support.waiting import until
from tests.unit.web.shop import EVIL, end, finish, forms, links, opened, text, worker
from tests.unit.web.stores import URLS, on_each_store

ACME = "/partitions?code=acme"


@pytest.fixture
def app(request, tmp_path):
    with App(URLS[getattr(request, "param", "memory")](tmp_path)) as app:
        app.store.heartbeat(worker(handlers=["send", ROOT]), 600_000_000)
        yield app


def enqueue(app, count, partition="acme", **options):
    send = app.ref("send").using(partition=partition, **options)
    return app.enqueue_many([send.message() for _ in range(count)])


def fail(app, count, error="Bounce: full"):
    enqueue(app, count)
    end(app, "default", Dead("failed", error), count)


def claim(app, **options):
    return app.store.claim(Claim(queues=["default"], limit=10, worker="w1", **options)).deliveries


def link_to(page, part):
    return next(link for link in links(page) if part in link)


def form_of(page, action):
    return dict(forms(page))[f"/do/{action}"]


def test_action_on_failures_covers_only_the_chosen_period(app):
    fail(app, 25)
    since = app.store.now()
    fail(app, 3)
    with opened(app) as visitor:
        preview = visitor.get(link_to(visitor.get(f"/failures?since={since}"), "/bulk/delete"))
        assert "Delete 3 tasks" in text(preview)
        finish(visitor, visitor.post("/do/bulk/delete", **form_of(preview, "bulk/delete")))
    assert app.queue("default").stats().dead == 25


def test_total_includes_the_trial_and_names_its_new_failures(app):
    fail(app, 25)
    with opened(app) as visitor:
        fields = form_of(visitor.get(link_to(visitor.get("/failures"), "/bulk/retry")), "bulk/retry")
        trial = visitor.post("/do/bulk/retry", **fields, n="first")
        end(app, "default", Dead("failed", "Bounce: full"), 10)
        page = visitor.follow(trial)
        assert "The rest: 15 tasks" in text(page)
        page = finish(visitor, visitor.post("/do/bulk/retry", **form_of(page, "bulk/retry") | {"pace": "4"}))
    assert "Retried 25 tasks. At least 10 retried tasks have failed again. This covered" in text(page)


def test_workflow_with_a_deleted_step_is_not_retried(app):
    step = app.task(name="pay", retry=Retry(max_attempts=1))(lambda value=None: 1 / 0).step
    run = app.start(step(step()))
    with app.worker():
        until(lambda: run.state() == "FAILED")
    step_id = next(run.steps()).id
    with opened(app) as visitor:
        assert "can never succeed or be retried" in text(visitor.get(f"/confirm/delete_task?task={step_id}"))
        visitor.post("/do/delete_task", task=step_id)
        page = visitor.post("/do/retry_workflow", task=run.id, back="/workflows")
        assert (page.status, "a step that it needs was deleted" in text(page)) == (409, True)
        assert "0 of 2" in text(page)
        assert forms(visitor.get(f"/workflows/{run.id}")) == []
    assert app.dead_letters("default").replay(run.id) == [False]


def test_cancelled_job_counts_only_the_steps_that_ran(app):
    step = app.ref("send", queue="steps").step
    job = app.start(step([step(number) for number in range(100)]))
    end(app, "steps", Ack(), 5)
    job.cancel()
    assert (job.status().progress.done, job.status().progress.total) == (5, 101)


def test_notice_ends_with_the_state_that_it_reports(app):
    enqueue(app, 1)
    with opened(app) as visitor:
        response = visitor.post("/do/pause_partition", code="acme", back="/workers")
        assert "acme is paused" in text(visitor.follow(response))
        app.customer("acme").resume()
        assert not re.search("is paused|Undo", text(visitor.follow(response)))


@on_each_store
def test_customer_s_page_has_all_queues_with_their_plans(app):
    app.queue("default").configure(partition_max_running=2, partition_rate="10/m")
    enqueue(app, 5)
    enqueue(app, 20, queue="reminders", delay="1h")
    enqueue(app, 1, "acme-eu", queue="exports")
    assert len(claim(app)) == 2
    with opened(app) as visitor:
        page = text(visitor.get(ACME))
    assert "In queue default: At its maximum" in page
    assert "Backlog 3 ready, retrying or deferred, and 20 delayed" in page
    assert "Basic plan At most 2 running Rate 10/m: 2 of 10 used" in page
    assert "reminders Only delayed tasks No limits 0 20 " in page
    assert "exports" not in page.partition("In each queue")[2]


def test_idle_customer_is_found_and_has_the_basic_plan(app):
    app.queue("default").configure(partition_max_running=2)
    enqueue(app, 1)
    end(app, "default", Ack(), 1)
    enqueue(app, 1, "acme-eu")
    enqueue(app, 1, "gale", delay="1h")
    with opened(app) as visitor:
        for name in ("acme", "gale"):
            assert visitor.get(f"/search?q={name}").headers["location"] == f"/partitions?code={name}"
        assert "/partitions?code=new" in links(visitor.follow(visitor.get("/search?q=new")))
        fields = form_of(visitor.get(ACME), "configure_partition")
        assert fields["max_running"] == "2"
        assert "nothing to do: no setting was edited" in text(visitor.post("/do/configure_partition", **fields))
    assert app.customer("acme").info() == []


@pytest.mark.parametrize(("name", "value"), [("rate", " "), ("max_running", "none")])
def test_cleared_field_of_a_plan_removes_the_limit_and_the_notice_says_so(app, name, value):
    app.queue("default").configure(partition_rate="3/d", partition_max_running=2)
    enqueue(app, 1)
    with opened(app) as visitor:
        page = visitor.get(f"{ACME}&queue=default")
        assert "Rate 3/d" in text(page)
        fields = form_of(page, "configure_partition")
        page = visitor.follow(visitor.post("/do/configure_partition", **fields | {name: value}))
    assert getattr(app.customer("acme").info()[0], name) is None
    assert f"Changed {name} of customer acme in queue default to no limit." in text(page)


def test_cancellation_names_the_steps_in_other_queues(app):
    leaf = app.task(name="leaf", queue="gpu:1")(lambda: None)
    app.task(name="job", partition="acme")(lambda: [leaf.step(), leaf.step()]).enqueue()
    with app.worker(queues=["default"]) as real_worker:
        assert real_worker.drain(60)
    with opened(app) as visitor:
        preview = visitor.get("/bulk/cancel?code=acme&queue=default")
        result = visitor.follow(visitor.post("/do/bulk/cancel", **form_of(preview, "bulk/cancel")))
    for page in (preview, result):
        assert "Cancelled with them: 2 steps or children in queue gpu:1." in text(page)


@on_each_store
def test_customers_are_ranked_by_backlog(app):
    for number in range(12):
        enqueue(app, 3 + number, f"small-{number:02}")
    enqueue(app, 40, "ordered", ordered_by="one")
    enqueue(app, 1000, "zeta")
    ranking = ["zeta", "ordered", "small-11", "small-10", "small-09"]
    assert [info.code for info in largest_customers(app.store, app.store.stats(), 5)] == ranking
    with opened(app) as visitor:
        overview = text(visitor.get("/"))
        assert "Customer zeta has 1,000 of the 1,142 waiting tasks in queue default" in overview
        assert "No problems found" not in overview
        assert re.search("Largest backlogs.*?" + ".*?".join(ranking), text(visitor.get("/partitions?sort=backlog")))
        assert re.search("Longest waits.*?small-00.*?small-11.*?zeta", text(visitor.get("/partitions?sort=wait")))


@on_each_store
def test_no_task_of_an_order_starts_between_the_batches_of_a_cancellation(app, monkeypatch):
    monkeypatch.setattr("taskmq._operate.actions.waiting_tasks.PREVIEW_PAGE_SIZE", 5)
    enqueue(app, 12, ordered_by="a")
    enqueue(app, 1, ordered_by="a", priority=9)
    (head,) = claim(app)
    app.store.settle(Settle(items=[Settlement(head, RetryOutcome(600_000_000, "Busy"))]))
    tasks, cursor, counts = WaitingTasks(None, "acme", app.store.now()), None, []
    while not counts or cursor is not None:
        tally, cursor = tasks.cancel(app.store, cursor, 4)
        counts.append(tally.done)
        assert claim(app) == []
    assert (sum(counts), max(counts) <= 4) == (13, True)


def test_lost_worker_is_the_cause_of_a_wait(app):
    handles = enqueue(app, 3, Partition("acme", max_running=2))
    enqueue(app, 2, "bolt", limit=Limit("api", 1))
    enqueue(app, 2, "cato", ordered_by="a")
    assert len(claim(app, lease=1_000_000)) == 4
    app.store.forget("w1")
    until(lambda: "no worker subscribes" in app.why(handles[-1].id))
    with opened(app) as visitor:
        for url in ("/", ACME, "/partitions", "/limits", "/partitions?code=cato"):
            page = text(visitor.get(url))
            assert "Queue not served" in page
            assert not re.search("(?i)at its maximum|reached|held by worker", page), url


def test_paused_handler_is_named_instead_of_a_turn_or_a_time(app):
    enqueue(app, 3)
    enqueue(app, 3, None)
    app.handler("send").pause()
    for _ in ("before a claim", "after it"):
        with opened(app) as visitor:
            for url in ("/", "/queues/default", ACME):
                assert "handler send is paused" in text(visitor.get(url))
                assert not re.search("Next in turn|next run", text(visitor.get(url)))
        assert claim(app) == []


def test_lowered_maximum_is_named(app):
    *_, handle = enqueue(app, 11, None)
    claim(app)
    app.queue("default").configure(max_running=1)
    assert "at its limit of 1 running task" in app.why(handle.id)


@on_each_store
def test_key_leads_to_its_task(app):
    remind = app.ref("send").using(key="visit-12", replace=True)
    failed = remind.enqueue("monday")
    end(app, "default", Dead("failed", "Bounce"), 1)
    cancelled, current = (remind.using(delay="1h").enqueue(day) for day in ("tuesday", "friday"))
    app.enqueue_many([app.ref("send").using(key=f"visit-12{number}").message() for number in range(60)])
    with opened(app) as visitor:
        assert link_to(visitor.follow(visitor.get("/search?q=visit-12")), "/tasks/") == f"/tasks/{current.id}"
        assert f"/tasks/{current.id}" not in links(visitor.get("/tasks?q=visit-12&state=queued"))
        for old in (failed, cancelled):
            page = visitor.get(f"/tasks/{old.id}")
            assert ("It was replaced" in text(page), f"/tasks/{current.id}" in links(page)) == (True, True)
            assert forms(page) == []
            assert f"it was replaced, and task {current.id} now has its key" in app.why(old.id)


@on_each_store
def test_search_ignores_the_case_of_all_letters(app):
    handle = app.ref("send").enqueue("Élodie Müller, ΟΔΟΣ")
    for search in ("élodie", "MÜLLER", "οδος"):
        assert [task.id for task in app.tasks(search=search)] == [handle.id]


@pytest.mark.parametrize(
    ("message", "group"),
    [
        ("could not reach the API for order 404", "could not reach the API for order …"),
        ("HTTP 404 for order 503", "HTTP 404 for order …"),
        ("550 no mailbox 450", "550 no mailbox …"),
        ("Client error '429 Too Many Requests' for 7", "Client error '429 Too Many Requests' for …"),
        ("got 502 Bad Gateway", "got 502 Bad Gateway"),
    ],
)
def test_only_status_codes_separate_groups(app, message, group):
    fail(app, 1, f"ApiError: {message}")
    assert kind_of(next(iter(app.tasks()))).message == group


def test_zone_survives_the_filter_of_schedules(app):
    app.cron("0 9 * * *", name="digest")(app.task(name="digest")(lambda: None))
    app.schedule("digest").info()
    with opened(app) as visitor:
        page = visitor.get("/schedules?tz=Asia/Kolkata")
    assert re.search(rb'name="tz" value="Asia/Kolkata">\s*<button>Filter', page.body)
    assert "09:00 each day in UTC" in text(page)
    assert [cron(f"*/{step} * * * *") for step in (15, 45)] == ["every 15 min", "*/45 * * * *"]


@pytest.mark.parametrize(
    ("url", "action", "name", "value"),
    [
        (ACME, "configure_partition", "rate", EVIL),
        (ACME, "configure_partition", "max_running", "0"),
        ("/queues/default/settings", "settings", "rate", "often"),
        ("/bulk/cancel?code=acme", "bulk/cancel", "pace", "0"),
        ("/tasks", None, "since", "yesterday"),
        ("/tasks", None, "queue", "no such name"),
        ("/limits", None, "key", "k" * 3000),
        ("/partitions", None, "q", "k" * 300),
        ("/workers", None, "tz", "Nowhere/City"),
    ],
    ids=lambda value: str(value)[:20],
)
def test_wrong_value_stays_in_its_field_with_a_message(app, url, action, name, value):
    (handle,) = enqueue(app, 1)
    with opened(app) as visitor:
        if action is None:
            page = visitor.get(f"{url}?{name}={value}")
        else:
            page = visitor.post(f"/do/{action}", **form_of(visitor.get(url), action) | {name: value})
    field = re.search(rf'<input[^>]* name="{name}"[^>]*value="([^"]*)"[^>]*aria-invalid', page.body.decode())
    assert (page.status, html.unescape(field[1]), f'id="error-{name}"' in page.body.decode()) == (400, value, True)
    assert b"<script>alert" not in page.body
    assert (handle.state(), app.customer("acme").info()[0].is_configured) == ("QUEUED", False)


def test_empty_selection_stays_on_the_page(app):
    enqueue(app, 1)
    with opened(app) as visitor:
        page = visitor.post("/do/selected", do="retry", back="/tasks?partition=acme")
    assert (page.status, "No task is selected" in text(page), b'value="acme"' in page.body) == (400, True, True)


def test_read_only_user_gets_no_button_in_a_preview(app):
    enqueue(app, 1)
    with opened(app, act=False) as visitor:
        assert b'name="n"' not in visitor.get("/bulk/cancel?queue=default").body


class Channel(Enum):
    MAIL = "mail"
    SMS = "sms"


def test_enqueue_form_explains_its_types_and_sends_null(app):
    @app.task(name="notify")
    def notify(urgent: bool, channel: Channel, day: date, note: str | None = "hello") -> None: ...

    with opened(app) as visitor:
        page = text(visitor.get("/enqueue?handler=notify"))
        assert ("One of mail, sms" in page, "For example 2026-03-04" in page) == (True, True)
        fields = {"arg_urgent": "True", "arg_channel": "sms", "arg_day": "2026-03-04", "null_arg_note": "on"}
        visitor.follow(visitor.post("/do/enqueue", handler="notify", **fields))
    assert next(iter(app.tasks())).kwargs == {"urgent": True, "channel": "sms", "day": "2026-03-04", "note": None}
