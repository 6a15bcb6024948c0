"""A handler that keeps failing is shown while its tasks still have attempts, on every store."""

import json
import sys
from contextlib import closing

import pytest

from taskmq import App, Retry
from taskmq._operate.why import handler_stats
from taskmq.cli.formatters import echo_tasks
from taskmq.outcome import Ack, Dead, Defer
from taskmq.outcome import Retry as RetryOutcome
from taskmq.testing.clock import FakeClock
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.unit.web.shop import EVIL, end, forms, links, opened, text

HOUR = 3_600_000_000


@pytest.fixture(params=IMPLEMENTATIONS)
def app(request, tmp_path):
    with closing(App("memory://")) as app:
        app._store = STORES[request.param](FakeClock(), tmp_path)
        yield app


def run(app, handler, count, *outcomes):
    task = app.ref(handler, retry=Retry(max_attempts=50), partition="acme")
    handles = app.enqueue_many(task.message() for _ in range(count))
    for outcome in outcomes:
        end(app, "default", outcome, count)
    return handles


def fail_three_times(app, handler, count, error="KeyError: 'e_mail'", delay=HOUR):
    return run(app, handler, count, RetryOutcome(0, error), RetryOutcome(0, error), RetryOutcome(delay, error))


def findings(app):
    return [finding.text for finding in app.doctor() if finding.check == "failing"]


def test_failing_handler_leads_the_overview_without_its_message(app):
    fail_three_times(app, "sync", 3)
    app.ref("sync", queue="without-workers").enqueue()
    with opened(app) as visitor:
        page = text(visitor.get("/"))
    assert page.index("Handler sync keeps failing with KeyError: at least 3 tasks") < page.index("without-workers")
    assert "e_mail" not in page


def test_failures_page_ends_the_backoffs_of_one_group(app):
    selected = fail_three_times(app, "sync", 3, f"KeyError: {EVIL}")
    others = [*fail_three_times(app, "sync", 2, "OSError: down"), *fail_three_times(app, "mail", 1)]
    others += run(app, "sync", 1, RetryOutcome(0, "KeyError: 1"), Defer(HOUR))
    with opened(app) as visitor:
        page = visitor.get("/failures")
        assert b"<script>alert" not in page.body
        group_links = [link for link in links(page) if "/bulk/run" in link]
        assert len(group_links) == 3
        page = visitor.get(group_links[0])
        assert "Run 3 tasks of sync" in text(page)
        while batch_forms := [form for form in forms(page) if "/bulk/run" in form[0]]:
            action, fields = batch_forms[0]
            page = visitor.follow(visitor.post(action, **fields | {"pace": "2"}))
    assert "Ended the backoffs of 3 tasks" in text(page)
    assert [handle.state() for handle in (*selected, *others)] == ["QUEUED"] * 3 + ["RETRYING"] * 4


def test_handler_that_mostly_succeeds_is_no_finding(app):
    fail_three_times(app, "deliver", 1)
    assert len(findings(app)) == 1
    run(app, "deliver", 5, Ack())
    assert findings(app) == []
    handler_stats.add(app.store, handler_stats.HOUR, {"deliver": handler_stats.Attempts(5, 9)}, app.store.now())
    (finding,) = [finding for finding in app.doctor() if finding.check in ("failing", "customers")]
    assert finding.text.startswith("only the tasks of customer ")


def test_other_waits_do_not_hide_a_failing_handler(app):
    run(app, "poll", 100, Defer(HOUR // 2))
    run(app, "poll", 100, Defer(2 * HOUR))
    fail_three_times(app, "sync", 1)
    handler_stats.add(app.store, handler_stats.HOUR, {"sync": handler_stats.Attempts(0, 3)}, app.store.now())
    (finding,) = findings(app)
    assert "handler sync" in finding


def test_rate_does_not_hide_a_failing_handler(app):
    def report(minutes_ago, succeeded, failed):
        attempts = {"sync": handler_stats.Attempts(succeeded, failed), "without-tasks": handler_stats.Attempts(0, 50)}
        handler_stats.add(app.store, handler_stats.HOUR, attempts, app.store.now() - minutes_ago * handler_stats.MINUTE)

    app.queue("default").configure(partition_rate="20/h")
    run(app, "sync", 20, RetryOutcome(0, "KeyError: 1"))
    report(9, 500, 30)
    report(5, 0, 19)
    assert findings(app) == []
    report(1, 0, 1)
    assert len(findings(app)) == 1
    with opened(app) as visitor:
        for path in ("/", "/failures"):
            assert "sync keeps failing: its last 20 attempts failed" in text(visitor.get(path))
    report(0, 1, 1)
    assert findings(app) == []


def test_task_list_shows_the_error_of_a_retrying_task(app, capsys, monkeypatch):
    run(app, "sync", 1, RetryOutcome(HOUR, "KeyError: \x1b[2J"))
    echo_tasks(app.tasks(), as_json=True)
    assert json.loads(capsys.readouterr().out)["error"] == "KeyError: \x1b[2J"
    echo_tasks(app.tasks(), as_json=False)
    assert "KeyError" not in capsys.readouterr().out
    monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
    echo_tasks(app.tasks(), as_json=False)
    output = capsys.readouterr().out
    assert "KeyError" in output
    assert "\x1b[2J" not in output


def test_many_retrying_orders_hide_neither_a_held_order_nor_a_paused_customer(app):
    app.queue("default").configure(on_dead="hold")
    app.enqueue_many(app.ref("sync", ordered_by=f"account-{number}").message() for number in range(210))
    for _ in range(3):
        end(app, "default", RetryOutcome(HOUR), 70)
    app.ref("sync", ordered_by="last").enqueue()
    end(app, "default", Dead("failed"), 1)
    app.ref("sync", partition="acme").enqueue()
    app.partition("default", "acme").pause()
    held, paused, blocked = (finding.text for finding in app.doctor() if finding.check == "partitions")
    assert "!last" in held
    assert "acme" in paused
    assert blocked.startswith("at least 200 orders")
