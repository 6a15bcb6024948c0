"""Dashboard actions and their access checks."""

import logging
import re
from collections.abc import Iterator

import pytest

from taskmq import App
from taskmq.outcome import Dead
from tests.unit.web.shop import OWN, end, fill, forms, links, make_app, opened, text

DEAD = 25


@pytest.fixture
def app() -> Iterator[App]:
    with make_app() as app:
        fill(app, DEAD)
        yield app


def dead(app: App) -> int:
    return app.queue("mail").stats().dead


def test_undo_resumes_paused_queue(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.follow(visitor.post("/do/pause_queue", queue="mail", back="/queues/mail?state=failed"))
        assert "Queue mail is paused." in text(page)
        assert app.queue("mail").stats().config.paused
        undo = next(fields for action, fields in forms(page) if action == "/do/resume_queue")
        page = visitor.follow(visitor.post("/do/resume_queue", **undo))
        assert "Queue mail is resumed." in text(page)
    assert not app.queue("mail").stats().config.paused


def test_pause_of_a_customer_names_its_only_queue(app: App) -> None:
    app.ref("send", queue="mail", partition="acme").enqueue()
    with opened(app) as visitor:
        assert "Pause in queue mail" in text(visitor.get("/partitions?queue=mail&code=acme"))
        page = visitor.follow(visitor.post("/do/pause_partition", queue="mail", code="acme", back="/"))
    assert "Customer acme is paused in queue mail." in text(page)


def test_bulk_retry_runs_ten_then_the_rest(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.get("/failures")
        assert "TimeoutError : no answer from" in text(page)
        preview = visitor.get(next(link for link in links(page) if link.startswith("/bulk/retry?queue=mail")))
        assert f"Retry {DEAD} tasks of shop.send" in text(preview)
        ((action, fields),) = forms(preview)
        oldest = [task.id for task in list(app.tasks(queue="mail", state="FAILED"))[::-1][:10]]
        tried = visitor.follow(visitor.post(action, **{**fields, "n": "first", "pace": "20"}))
        assert dead(app) == DEAD - 10
        assert {app.get(task).state for task in oldest} == {"QUEUED"}
        assert "0 of 10 succeeded, none failed again" in text(tried)
        ((action, fields),) = forms(tried)
        page = visitor.follow(visitor.post(action, **{**fields, "pace": "20"}))
        assert f"Retried {DEAD} tasks; none are left." in text(page)
    assert dead(app) == 0


def test_bulk_action_continues_with_next_batch(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.follow(visitor.post("/do/bulk/delete", queue="mail", pace="10"))
        assert "Deleted the records of 10 tasks so far" in text(page)
        ((action, fields),) = forms(page)
        page = visitor.follow(visitor.post(action, **fields))
        assert "Deleted the records of 20 tasks so far" in text(page)
        ((action, fields),) = forms(page)
        repeated = visitor.follow(visitor.post(action, **fields))
        assert f"Deleted the records of {DEAD} tasks; none are left." in text(repeated)
        assert f"of {20} tasks; none are left." in text(visitor.follow(visitor.post(action, **fields)))
    assert dead(app) == 0


def test_bulk_retry_ignores_later_failures(app: App) -> None:
    with opened(app) as visitor:
        ((action, fields),) = forms(visitor.get("/bulk/retry?queue=mail"))
        app.queue("mail").purge()
        app.ref("shop.send", queue="mail").enqueue("new")
        end(app, "mail", Dead("failed", "TimeoutError: new"), 1)
        for _ in range(2):
            visitor.post(action, **{**fields, "n": "all", "pace": "1000"})
    assert [task.args for task in app.tasks(queue="mail", state="FAILED")] == [["new"]]


def test_group_retry_leaves_other_groups(app: App) -> None:
    app.queue("mail").purge()
    app.ref("shop.send", queue="mail").enqueue("other")
    end(app, "mail", Dead("failed", "KeyError: 'vat'"), 1)
    with opened(app) as visitor:
        page = visitor.get("/failures?queue=mail")
        link = next(link for link in links(page) if link.startswith("/bulk/retry") and "KeyError" in link)
        ((action, fields),) = forms(visitor.get(link))
        visitor.post(action, **fields)
    assert dead(app) == DEAD


def test_errors_of_several_lines_are_retried(app: App) -> None:
    """A form means the same tasks after a browser has made its line ends and control characters its own."""
    app.queue("mail").purge()
    app.ref("shop.send", queue="mail").enqueue("other")
    end(app, "mail", Dead("failed", "ValidationError: 1 error\nname\r\n  too\x00short"), 1)
    with opened(app) as visitor:
        link = next(
            link for link in links(visitor.get("/failures?queue=mail")) if "retry" in link and "Validation" in link
        )
        ((action, fields),) = forms(visitor.get(link))
        sent = {name: re.sub(r"\r?\n|\r", "\r\n", value.replace("\0", "\ufffd")) for name, value in fields.items()}
        visitor.post(action, **sent)
    assert dead(app) == DEAD


def test_bulk_cancel_affects_only_waiting_tasks(app: App) -> None:
    with opened(app) as visitor:
        ((action, fields),) = forms(visitor.get("/bulk/cancel?queue=mail"))
        page = visitor.follow(visitor.post(action, **fields))
    assert "Cancelled 3 tasks. Not included: 1 running." in text(page)
    stats = app.queue("mail").stats()
    assert (stats.ready, stats.scheduled, stats.running) == (0, 0, 1)


def test_dead_partition_head_can_be_retried_or_skipped(app: App) -> None:
    with opened(app) as visitor:
        (partition,) = app.store.partitions("orders", stopped=True)
        on = {"queue": "orders", "code": partition.code}
        visitor.follow(visitor.post("/do/release_head", **on))
        end(app, "orders", Dead("failed", "AddressRejected"), 1)
        confirmation = visitor.get(next(link for link in links(visitor.get("/partitions")) if "skip_head" in link))
        assert "2 tasks of !acct-<script> can start" in text(confirmation)
        ((action, fields),) = forms(confirmation)
        page = visitor.follow(visitor.post(action, **fields))
        assert "Skipped the first task of order !acct-<script> in queue orders." in text(page)
        assert visitor.post(action, **fields).status == 409
    assert app.store.partitions("orders", stopped=True) == []


def test_concurrent_settings_change_is_detected(app: App) -> None:
    with opened(app) as visitor:
        ((action, fields),) = forms(visitor.get("/queues/mail/settings"))
        app.queue("mail").configure(max_running=60, weight=5)
        refused = visitor.post(action, **{**fields, "max_running": "50"})
        assert refused.status == 409
        assert "it was 40, and now is 60. Nothing was saved" in text(refused)
        done = visitor.follow(visitor.post(action, **{**fields, "rate": "5/m", "order": "aging"}))
        assert "The settings of mail are changed: " in text(done)
        wrong = visitor.post(action, **{**fields, "was_rate": "5/m", "rate": "often"})
        assert "such as 100/s, 100/m, 100/h or 100/d, and not 'often'" in text(wrong)
    config = app.queue("mail").stats().config
    assert (config.max_running, config.weight, str(config.rate), config.order) == (60, 5, "5 in 60 s", "aging")


def test_schedule_can_be_run_paused_and_resumed(app: App) -> None:
    with opened(app) as visitor:
        visitor.follow(visitor.post("/do/run_schedule", schedule="sync-stock"))
        assert app.queue("default").stats().ready == 1
        assert "is paused" in text(visitor.follow(visitor.post("/do/pause_schedule", schedule="sync-stock")))
        assert app.schedule("sync-stock").info().status == "paused"
        visitor.post("/do/resume_schedule", schedule="sync-stock")
        assert visitor.post("/do/run_schedule", schedule="nothing").status == 404
    assert app.schedule("sync-stock").info().status != "paused"


@pytest.mark.parametrize(
    "headers",
    [
        {"sec-fetch-site": "cross-site"},
        {"sec-fetch-site": "same-site"},
        {"sec-fetch-site": "none"},
        {"origin": "https://evil.example", "host": "dash.example"},
        {"origin": "null", "host": "dash.example"},
        {"origin": "http://[", "host": "dash.example"},
        {"host": "dash.example"},
        {},
    ],
    ids=str,
)
def test_cross_site_forms_are_rejected(app: App, headers: dict[str, str]) -> None:
    with opened(app) as visitor:
        assert visitor.post("/do/pause_queue", headers, queue="mail").status == 403
    assert not app.queue("mail").stats().config.paused


def test_origin_is_checked_over_http(app: App) -> None:
    with opened(app) as visitor:
        headers = {"origin": "http://dash.example:8787", "host": "dash.example:8787"}
        assert visitor.post("/do/pause_queue", headers, queue="mail").status == 303


def test_read_only_user_cannot_act(app: App) -> None:
    with opened(app, act=False) as visitor:
        assert visitor.post("/do/pause_queue", OWN, queue="mail").status == 403
    assert not app.queue("mail").stats().config.paused


@pytest.mark.parametrize(
    "back", ["//evil.example/x", "https://evil.example", "/\\evil.example", "//[", "\\\\evil.example"]
)
def test_redirect_stays_within_dashboard(app: App, back: str) -> None:
    with opened(app) as visitor:
        redirect = visitor.post("/do/pause_queue", queue="mail", back=back).headers["location"]
    assert redirect.startswith("/")
    assert not redirect.startswith(("//", "/\\"))


def test_every_action_is_logged(app: App, caplog: pytest.LogCaptureFixture) -> None:
    with opened(app) as visitor, caplog.at_level(logging.INFO, "taskmq.web"):
        visitor.post("/do/pause_queue", queue="mail")
        visitor.post("/do/bulk/retry", queue="mail", error="TimeoutError", n="first")
    first, second = caplog.messages
    assert first == "kim: pause_queue queue='mail', 1"
    assert second.startswith("kim: retry queue='mail'")
    assert second.endswith("error='TimeoutError', 10")


def test_unknown_action_is_rejected(app: App) -> None:
    with opened(app) as visitor:
        assert visitor.post("/do/burn").status == 404
        assert visitor.post("/queues/mail").status == 405
        assert visitor.post("/do/retry_task", task="x").status == 400


def test_resubmitted_retry_of_ten_retries_nothing(app: App) -> None:
    app.queue("mail").purge()
    with opened(app) as visitor:
        ((action, fields),) = forms(visitor.get("/bulk/retry?queue=mail"))
        fields["n"] = "first"
        visitor.post(action, **fields)
        end(app, "mail", Dead("failed", "TimeoutError: again"), 1)
        page = visitor.follow(visitor.post(action, **fields))
    assert dead(app) == DEAD - 9
    assert "0 of 10 succeeded, 1 failed again" in text(page)
