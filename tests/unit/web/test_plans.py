"""Support reads and changes a customer's budget and credit."""

import re
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from taskmq import App, Budget, Limit
from taskmq._stores.base import Claim
from taskmq.outcome import Ack
from tests.unit.web.shop import end, forms, links, opened, text
from tests.unit.web.stores import URLS, on_each_store

ACME = "/partitions?code=acme"
IN_MODELS = f"{ACME}&queue=models"
ANCHOR = datetime(2026, 1, 15, 9, 30, tzinfo=UTC)


@pytest.fixture
def app(request, tmp_path):
    with App(URLS[getattr(request, "param", "memory")](tmp_path)) as app:
        app.queue("models").configure(partition_budget="1000/month")
        yield app


def enqueue(app, cost, customer="acme"):
    return app.ref(
        "ask", queue="models", partition=customer, limit=Limit("llm", budget="900000/m", cost=cost)
    ).enqueue()


def spend(app, cost, customer="acme"):
    enqueue(app, cost, customer)
    end(app, "models", Ack(), 1)


def claim(app):
    return app.store.claim(Claim(queues=["models"], limit=1, worker="w1")).deliveries


def usage(app):
    return app.customer("acme", queue="models").info()[0]


def form_of(page, action):
    return dict(forms(page))[f"/do/{action}"]


def save(visitor, url=IN_MODELS, **typed):
    return visitor.post("/do/configure_partition", **form_of(visitor.get(url), "configure_partition") | typed)


def test_page_shows_the_usage_and_the_reset_in_the_chosen_zone(app):
    spend(app, 600)
    enqueue(app, 300)
    claim(app)
    app.customer("acme", queue="models").add_credit(500, key="payment-1")
    with opened(app, act=False) as visitor:
        page = visitor.get(f"{ACME}&tz=Asia/Kolkata")
    assert "Budget of 1,000/month in queue models Spent 600 Reserved by running tasks 300" in text(page)
    assert "Left, with the credit 600 Credit 500 Resets (Asia/Kolkata)" in text(page)
    assert re.findall(rb'<rect class="(?:reserved|f)" width="(.*?)"', page.body) == [b"60.0", b"40.0"]
    assert usage(app).resets_at.astimezone(ZoneInfo("Asia/Kolkata")).isoformat().encode() in page.body


@on_each_store
def test_form_that_is_sent_twice_adds_one_credit(app):
    spend(app, 1000)
    enqueue(app, 10)
    assert claim(app) == []
    with opened(app) as visitor:
        page = visitor.get(ACME)
        assert "The budget is spent. Its tasks wait until" in text(page)
        assert ("A credit or a higher budget" in text(page), "taskmq customer" in text(page)) == (True, False)
        for _ in range(2):
            response = visitor.post("/do/add_credit", **form_of(page, "add_credit") | {"credit": "5,000"})
        assert usage(app).credit == 5000
        page = visitor.follow(response)
        assert "Added 5,000 to the credit of customer acme in queue models." in text(page)
        visitor.post("/do/add_credit", **form_of(page, "add_credit") | {"credit": "5,000"})
        visitor.post("/do/add_credit", **form_of(visitor.get(ACME), "add_credit") | {"credit": "-300"})
    assert (usage(app).credit, len(claim(app))) == (9700, 1)


@pytest.mark.parametrize("amount", ["", "0", "1,5", "lots", "2000000001"])
def test_wrong_credit_stays_in_the_field_of_its_queue(app, amount):
    app.queue("images").configure(partition_budget="10/d")
    with opened(app) as visitor:
        page = visitor.post("/do/add_credit", **form_of(visitor.get(ACME), "add_credit") | {"credit": amount})
    invalid_fields = re.findall(r'id="([^"]*)" name="credit" value="([^"]*)"[^>]*aria-invalid', page.body.decode())
    assert (page.status, invalid_fields, usage(app).credit) == (400, [("credit-models", amount)], 0)
    assert page.body.count(b'id="error-credit"') == 1


def test_read_only_user_adds_no_credit(app):
    with opened(app, act=False) as visitor:
        assert forms(visitor.get(ACME)) == []
        assert visitor.post("/do/add_credit", queue="models", code="acme", credit="5", form_key="a").status == 403
    assert usage(app).credit == 0


def test_upgrade_keeps_the_period_and_what_was_spent(app):
    app.customer("acme", queue="models").configure(budget=Budget(2000, "month", ANCHOR))
    spend(app, 600)
    with opened(app) as visitor:
        assert save(visitor, budget="50,000 per month").status == 303
        assert (usage(app).budget, usage(app).spent) == (Budget(50_000, "month", ANCHOR), 600)
        assert save(visitor, since="").status == 303
    assert usage(app).budget == Budget(50_000, "month")


def test_start_of_the_periods_is_in_the_chosen_zone(app):
    with opened(app) as visitor:
        fields = form_of(visitor.get(IN_MODELS), "configure_partition") | {"since": "2026-01-15 09:30"}
        assert visitor.post("/do/configure_partition?tz=Asia/Kolkata", **fields).status == 303
    assert str(usage(app).budget) == "1000/month since 2026-01-15T09:30:00+05:30"


@pytest.mark.parametrize(
    ("url", "typed", "name"),
    [
        (IN_MODELS, {"since": "soon"}, "since"),
        (IN_MODELS, {"since": "1066-10-14"}, "since"),
        (IN_MODELS, {"budget": "", "since": "2026-01-15"}, "since"),
        (IN_MODELS, {"budget": "20,00/d"}, "budget"),
        (ACME, {"budget": "5000/month"}, "since"),
        (ACME, {"since": "2026-02-01"}, "budget"),
    ],
)
def test_wrong_or_ambiguous_plan_is_not_saved(app, url, typed, name):
    app.queue("mail").configure(weight=2)
    app.customer("acme", queue="models").configure(budget=Budget(2000, "month", ANCHOR))
    with opened(app) as visitor:
        page = save(visitor, url, **typed)
    assert (page.status, re.findall(r'id="error-(\w+)"', page.body.decode())) == (400, [name])
    assert typed.items() <= form_of(page, "configure_partition").items()
    assert usage(app).budget == Budget(2000, "month", ANCHOR)


@pytest.mark.parametrize(("typed", "stored"), [("", None), ("none", None), ("20,000/h", Budget(20_000, 3600))])
def test_text_means_the_same_for_a_queue_and_for_a_customer(app, typed, stored):
    with opened(app) as visitor:
        assert save(visitor, budget=typed).status == 303
        fields = form_of(visitor.get("/queues/models/settings"), "settings") | {"partition_budget": typed}
        page = visitor.follow(visitor.post("/do/settings", **fields))
    assert (usage(app).budget, app.queue("models").stats().config.partition_budget) == (stored, stored)
    assert f"Budget per customer {typed if stored else 'no limit'}" in text(page)


@pytest.mark.parametrize(("queue", "paused_queues"), [(None, []), ("models", ["mail"])])
def test_advice_ends_the_pause_that_was_set(app, queue, paused_queues):
    handle = enqueue(app, 10)
    app.ref("send", queue="mail", partition="acme").enqueue()
    app.customer("acme", queue="mail").pause()
    app.customer("acme", queue=queue).pause()
    with opened(app) as visitor:
        visitor.post("/do/resume_partition", **form_of(visitor.get(f"/tasks/{handle.id}"), "resume_partition"))
    assert [info.queue for info in app.customer("acme").info() if info.paused] == paused_queues


@pytest.mark.parametrize("app", ["memory", "redis", "postgresql", "mariadb"], indirect=True)
def test_customers_near_their_budgets_are_listed(app):
    own_budgets = {"daily": "100/d", "large": Budget(9000, "month", ANCHOR), "small": Budget(100, "month", ANCHOR)}
    for customer, budget in {**own_budgets, "unlimited": None}.items():
        app.customer(customer, queue="models").configure(budget=budget)
    costs = {"acme": 1200, "bolt": 800, "cato": 799, "paid": 1000, "daily": 90, "large": 1000, "small": 95}
    for customer, cost in {**costs, "unlimited": 5000}.items():
        spend(app, cost, customer)
    app.customer("paid", queue="models").add_credit(201, key="payment-1")
    assert app.store.customers_near_budget("models", 2) == ["acme", "small"]
    assert app.store.customers_near_budget("unknown", 2) == []
    with opened(app) as visitor:
        page = visitor.get("/partitions")
    assert re.findall(r'code=(\w+)#budgets"', page.body.decode()) == ["acme", "small", "daily", "bolt"]
    assert "1,200 of 1,000/month 0 0" in text(page)


def test_own_budget_of_an_idle_customer_is_listed_without_a_basic_one(app):
    app.queue("models").configure(partition_budget=None)
    app.customer("acme", queue="models").configure(budget="100/month")
    spend(app, 100)
    with opened(app) as visitor:
        assert "/partitions?queue=models&code=acme" in links(visitor.get("/partitions"))


def test_finding_about_a_spent_budget_has_a_time_and_links_to_the_form(app):
    app.queue("models").configure(partition_budget="1000/d")
    spend(app, 1000)
    enqueue(app, 10)
    claim(app)
    with opened(app) as visitor:
        page = visitor.get("/")
    assert re.search(r"its budget, 1,000/d; the next one may start at [\w ,]*\d\d:\d\d", text(page))
    assert b'href="/partitions?queue=models&amp;code=acme#plan"' in page.body
