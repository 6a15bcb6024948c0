"""The Tasks and Handlers pages, the enqueue form, and the actions on selected tasks and workflows."""

import logging
import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import date

import pytest

from taskmq import App, Limit, QueueConfig, Retry, TaskFailed
from taskmq._operate.why import handler_stats
from taskmq._operate.why.handler_stats import DAY, HOUR, MINUTE, Attempts
from taskmq.testing import Sandbox
from taskmq.web.pages import tasks as tasks_page
from tests.unit.web.shop import EVIL, links, opened, text


@pytest.fixture
def app() -> Iterator[App]:
    with App("memory://") as app:

        @app.task(name="send", retry=Retry(max_attempts=1))
        def send(to: str, customer: int = 0, on: date | None = None, token: str = "") -> None:
            if "bad" in to:
                raise ValueError(f"550 no mailbox {to}")

        yield app


def run_all(app: App) -> None:
    with app.worker(concurrency=1) as worker:
        assert worker.drain(30)


def listed(page) -> list[str]:
    return re.findall(r'<tr data-key="([0-9a-f]{32})"', page.body.decode())


def test_search_shows_named_arguments_and_errors_but_no_hidden_values(app: App) -> None:
    send = app.handlers["send"]
    good, bad = send.enqueue("ada", 42, None, "hunter2").id, send.using(tags=["x"]).enqueue(f"bad {EVIL}", 42).id
    send.enqueue("other", 7)
    run_all(app)
    with opened(app) as visitor:
        page = visitor.follow(visitor.get("/search?q=42"))
        assert listed(page) == [bad, good]
        assert 'to="ada", customer=42, on=null, token="•••"' in text(page)
        assert "ValueError: 550 no mailbox bad" in text(page)
        assert b"<script>alert" not in page.body
        assert b"hunter2" not in page.body
        assert listed(visitor.get("/tasks?q=hunter2")) == []
        assert listed(visitor.get("/tasks?q=42&state=succeeded&handler=send&queue=default")) == [good]
        assert listed(visitor.get("/tasks?tag=x&since=2020-01-01T00:00")) == [bad]
        assert listed(visitor.get("/tasks?until=2020-01-01T00:00")) == []
        assert [visitor.get(f"/tasks?{query}").status for query in ("state=done", "since=soon")] == [400, 400]


def test_bounded_search_says_how_far_it_got_and_continues(tmp_path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq._operate.why.search.SCAN_SIZE", 10)
    for name in ("FIRST_SEARCH_SIZE", "NEXT_SEARCH_SIZE"):
        monkeypatch.setattr(tasks_page, name, 0)
    with App(f"sqlite:///{tmp_path}/q.db") as app, opened(app) as visitor:
        matching_id = app.ref("h").enqueue("needle").id
        app.enqueue_many(app.ref("h").message("hay") for _ in range(25))
        page = visitor.get("/tasks?q=needle")
        for examined in (10, 20):
            assert (listed(page), f"About {examined} tasks searched so far" in text(page)) == ([], True)
            page = visitor.get(next(link for link in links(page) if "after=" in link))
        assert (listed(page), "All tasks have been searched" in text(page)) == ([matching_id], True)


def test_delayed_tasks_are_run_now(app: App, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "taskmq.web")
    first, second, third = (app.handlers["send"].using(delay="1h").enqueue(to) for to in "abc")
    with opened(app, act=False) as reader:
        assert reader.post("/do/run_task", task=first.id).status == 403
    with opened(app) as visitor:
        assert "Run now" in text(visitor.get(f"/tasks/{first.id}"))
        page = text(visitor.follow(visitor.post("/do/run_task", task=first.id, back=f"/tasks/{first.id}")))
        assert (f"Made task …{first.id[-8:]} due" in page, "Run now" in page) == (True, False)
        done = visitor.post("/do/selected", do="run", **{f"task_{selected.id}": "on" for selected in (first, second)})
        assert "Ended the delays of 1 task of those selected. Not included: 1 not waiting" in text(visitor.follow(done))
    assert [handle.state() for handle in (first, second, third)] == ["QUEUED", "QUEUED", "SCHEDULED"]
    assert f"kim: run_task task='{first.id}', 1" in caplog.text


def test_task_page_shows_the_log_as_text() -> None:
    with App("memory://", task_log=True) as app:
        handle = app.task(name="talk")(lambda: logging.getLogger("shop").warning(EVIL)).enqueue()
        run_all(app)
        with opened(app) as visitor:
            page = visitor.get(f"/tasks/{handle.id}")
    assert ("WARNING shop" in text(page), EVIL.encode() in page.body) == (True, False)


def test_selected_tasks_are_retried_or_cancelled_and_logged(app: App, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "taskmq.web")
    handles = [app.handlers["send"].enqueue(to) for to in ("bad 1", "bad 2", "good")]
    run_all(app)
    selection = {f"task_{handle.id}": "on" for handle in handles[1:]}
    with opened(app, act=False) as reader:
        assert reader.post("/do/selected", do="retry", **selection).status == 403
        assert b'type="checkbox"' not in reader.get("/tasks").body
    with opened(app) as visitor:
        assert "Retried 1 task" in text(visitor.follow(visitor.post("/do/selected", do="retry", **selection)))
        assert "Cancel 1 task" in text(visitor.post("/do/selected", do="cancel", **selection))
        assert [handle.state() for handle in handles] == ["FAILED", "QUEUED", "SUCCEEDED"]
        done = visitor.post("/do/selected", do="cancel", confirmed="yes", **selection)
        assert "Cancelled 1 task" in text(visitor.follow(done))
        assert visitor.post("/do/selected", do="retry").status == 400
    assert [handle.state() for handle in handles] == ["FAILED", "CANCELLED", "SUCCEEDED"]
    assert f"kim: cancel_selected tasks='{handles[1].id},{handles[2].id}', 1" in caplog.text


def test_enqueue_form_shows_each_error_at_its_field_and_stores_nothing(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.post("/do/enqueue", handler="send", arg_customer="many", arg_token="hunter2", priority="11")
        invalid = re.findall(r'<input id="(\w+)"[^>]*aria-invalid', page.body.decode())
        assert (page.status, invalid) == (400, ["arg_to", "arg_customer", "arg_token", "priority"])
        assert b'value="many"' in page.body
        assert b"hunter2" not in page.body
        assert visitor.get("/enqueue?handler=unknown").status == 404
    assert list(app.tasks()) == []


def test_enqueue_form_converts_by_annotation(app: App, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO, "taskmq.web")
    with opened(app) as visitor:
        done = visitor.post(
            "/do/enqueue", handler="send", arg_to="42", arg_customer="42", arg_on="2026-03-04", delay="1h"
        )
        assert "The task is enqueued" in text(visitor.follow(done))
    (task,) = app.tasks()
    assert (task.kwargs, task.state) == ({"to": "42", "customer": 42, "on": "2026-03-04"}, "SCHEDULED")
    assert f"kim: enqueue handler='send' task='{task.id}'" in caplog.text


def test_handlers_page_has_the_attempts_of_workers_that_ran_without_a_dashboard(app: App) -> None:
    for addresses in (("a", "bad"), ("b", "c")):
        app.enqueue_many(map(app.handlers["send"].message, addresses))
        run_all(app)
    with opened(app) as visitor:
        for period in ("hour", "day"):
            assert re.search(
                r"send .*median .* 4 \S+ 25% ≤ [\d.]+ m?s ≤", text(visitor.get(f"/handlers?period={period}"))
            )


def test_handler_statistics_leave_their_period_and_stay_within_a_sample(app: App) -> None:
    now = 1_000_000 * MINUTE
    for minutes_ago in (90, 30, 30, 0):
        for period in (HOUR, DAY):
            handler_stats.add(app.store, period, {"h": Attempts(9, 1, {1000: 9, 5000: 1})}, now - minutes_ago * MINUTE)
    last_hour = handler_stats.read(app.store, HOUR, now)[0]["h"]
    assert (last_hour.total, last_hour.quantile(0.5), last_hour.quantile(0.95)) == (30, 1000, 5000)
    assert handler_stats.read(app.store, DAY, now)[0]["h"].total == 40
    assert handler_stats.read(app.store, HOUR, now + 60 * MINUTE)[0] == {}
    handler_stats.add(app.store, HOUR, {f"{number:0128}": Attempts(1) for number in range(1000)}, now + 60 * MINUTE)
    assert sum(counts.total for counts in handler_stats.read(app.store, HOUR, now + 60 * MINUTE)[0].values()) == 1000


def test_returned_workflow_is_listed_by_name_with_its_failed_steps_and_can_be_retried(app: App) -> None:
    send = app.handlers["send"]
    nightly = app.task(name="nightly")(lambda: [send.step(to) for to in ("bad 1", "good", "bad 2")])
    with app.worker(), suppress(TaskFailed):
        (failed := nightly.enqueue()).result(timeout=30)
    waiting = app.start(send.step("later"))
    with opened(app) as visitor:
        assert re.search(
            r'send …\w{14} to="later" In progress .* nightly …\w{8} .* Failed', text(visitor.get("/workflows"))
        )
        page = text(visitor.get(f"/workflows/{failed.id}"))
        assert re.search(r"2 failed steps .* no mailbox bad 1 .* no mailbox bad 2", page)
        assert visitor.post("/do/retry_workflow", task=failed.id).status == 303
        assert "Cancel workflow" in text(visitor.get(f"/confirm/cancel_workflow?task={waiting.id}"))
        assert visitor.post("/do/cancel_workflow", task=waiting.id).status == 303
    assert not failed.state().terminal
    assert {step.state for step in waiting.steps()} == {"CANCELLED"}


def test_queue_blocked_by_a_limit_names_the_limit_and_lists_its_tasks(app: App) -> None:
    call = app.task(name="call", queue="api", limit=Limit("stripe", rate="1/h"))(lambda: None)
    with Sandbox(app) as sandbox:
        waiting = [call.enqueue().id for _ in range(4)][1:]
        sandbox.run()
        with opened(app) as visitor:
            assert "Limit stripe is reached" in text(visitor.get("/"))
            page = visitor.get("/queues/api")
    assert ("stripe" in text(page), listed(page)) == (True, waiting)


def test_paused_queue_is_not_reported_as_differing_from_the_app() -> None:
    with App("memory://", queues={"mail": QueueConfig(weight=3)}) as app:
        app.queue("mail").pause()
        assert [finding for finding in app.doctor() if finding.check == "settings"] == []
