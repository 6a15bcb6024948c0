"""A form saves only what its user has edited, and loses no input."""

from datetime import datetime
from typing import Annotated

import pytest
from msgspec import Meta

from taskmq import App
from tests.unit.web.shop import forms, opened, text, worker


@pytest.fixture
def app():
    with App("memory://") as app:
        app.ref("send", queue="mail", partition="acme").enqueue()
        yield app


def form_of(page, action):
    return dict(forms(page))[f"/do/{action}"]


@pytest.mark.parametrize("first_input", ["5", "many"])
@pytest.mark.parametrize(
    ("url", "action"), [("/queues/mail/settings", "settings"), ("/partitions?code=acme", "configure_partition")]
)
def test_colleague_s_changes_survive_errors_and_conflicts(app, url, action, first_input):
    control = app.queue("mail") if action == "settings" else app.customer("acme")

    def stored():
        settings = control.stats().config if action == "settings" else control.info()[0]
        return settings.max_running, settings.weight

    with opened(app) as visitor:
        fields = form_of(visitor.get(url), action)
        control.configure(max_running=9, weight=7)
        page = visitor.post(f"/do/{action}", **fields | {"max_running": first_input})
        if first_input == "many":
            assert page.status == 400
            page = visitor.post(f"/do/{action}", **form_of(page, action) | {"max_running": "5"})
        assert (page.status, stored()) == (409, (9, 7))
        assert "it was not set, and now is 9" in text(page)
        assert visitor.post(f"/do/{action}", **form_of(page, action)).status == 303
    assert stored() == (5, 7)


def test_colleague_s_change_of_a_value_that_differs_by_queue_is_a_conflict(app):
    app.ref("send", queue="other", partition="acme").enqueue()
    app.customer("acme", queue="mail").configure(weight=2)

    def weights():
        return [info.weight for info in app.customer("acme").info()]

    with opened(app) as visitor:
        fields = form_of(visitor.get("/partitions?code=acme"), "configure_partition")
        app.customer("acme", queue="mail").configure(weight=7)
        assert visitor.post("/do/configure_partition", **fields | {"max_running": "3"}).status == 303
        page = visitor.post("/do/configure_partition", **fields | {"weight": "5"})
        assert (page.status, weights()) == (409, [7, 1])
        assert "it differed by queue, and now differs by queue" in text(page)
        assert visitor.post("/do/configure_partition", **form_of(page, "configure_partition")).status == 303
    assert weights() == [5, 5]


def test_plan_for_all_queues_includes_those_without_the_customer_s_tasks(app):
    app.queue("mail").configure(partition_max_running=2)
    app.ref("send", queue="other").enqueue()
    with opened(app) as visitor:
        assert (
            b'name="max_running" value="" placeholder="differs by queue"' in visitor.get("/partitions?code=acme").body
        )
        assert form_of(visitor.get("/partitions?code=acme&queue=mail"), "configure_partition")["max_running"] == "2"


@pytest.mark.parametrize(
    ("answer", "kwargs"), [({"arg_password": "hunter2"}, {"password": "hunter2"}), ({"omit_arg_password": "on"}, {})]
)
def test_enqueue_form_asks_for_a_lost_secret(app, answer, kwargs):
    @app.task(name="log_in")
    def log_in(count: Annotated[int, Meta(ge=1)], password: str = "", at: datetime | None = None): ...

    with opened(app) as visitor:
        page = visitor.post("/do/enqueue", handler="log_in", arg_count="1.5", arg_password="hunter2", arg_at="soon")
        assert "Enter a whole number." in text(page)
        assert "Enter a date and time." in text(page)
        assert "Enter a whole number >= 1." in text(visitor.post("/do/enqueue", handler="log_in", arg_count="0"))
        for _ in range(2):
            assert (page.status, "Type this value again" in text(page), b"hunter2" in page.body) == (400, True, False)
            fields = form_of(page, "enqueue") | {"arg_count": "1", "arg_at": ""}
            page = visitor.post("/do/enqueue", **fields)
        assert visitor.post("/do/enqueue", **fields | answer).status == 303
    assert [task.kwargs for task in app.tasks(handler="log_in")] == [{"count": 1, **kwargs}]


def test_enqueue_form_keeps_its_input_if_the_key_has_other_arguments(app):
    @app.task(name="charge", key=lambda invoice, **_: invoice)
    def charge(invoice: str, cents: int): ...

    charge.enqueue("invoice-7", 100)
    with opened(app) as visitor:
        page = visitor.post("/do/enqueue", handler="charge", arg_invoice="invoice-7", arg_cents="250")
    assert (page.status, "Nothing was enqueued" in text(page), "invoice-7" in text(page)) == (400, True, True)
    assert form_of(page, "enqueue")["arg_cents"] == "250"


def test_form_keeps_its_input_if_the_store_rejects_the_change(app):
    app.store.heartbeat(worker(version="3.0.0"), 600_000_000)
    with opened(app) as visitor:
        fields = form_of(visitor.get("/partitions?code=acme"), "configure_partition")
        page = visitor.post("/do/configure_partition", **fields | {"budget": "500/month"})
    assert (page.status, form_of(page, "configure_partition")["budget"]) == (409, "500/month")


@pytest.mark.parametrize(
    ("action", "fields", "name"),
    [("settings", {"queue": "mail"}, "lease"), ("enqueue", {"handler": "remind"}, "delay")],
)
def test_wrong_duration_is_explained_without_python_s_types(app, action, fields, name):
    app.task(name="remind")(lambda: None)
    with opened(app) as visitor:
        page = visitor.post(f"/do/{action}", **fields, **{name: "5 minutes"}, back="/queues/mail/settings")
    assert (page.status, form_of(page, action)[name]) == (400, "5 minutes")
    assert (page.body.count(b"aria-invalid"), "timedelta" in text(page)) == (1, False)
