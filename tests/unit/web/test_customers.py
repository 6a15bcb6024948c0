"""The pages that answer why a customer is slow: partitions and limits."""

import re

import pytest

from taskmq import App, Limit, Partition, Retry
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._model.envelope import decode
from taskmq._model.ids import new_workflow
from taskmq._stores.base import MAX_COUNTED, MAX_PAGE_SIZE, Claim, Settle, Settlement
from taskmq._worker.execution.workflows import enqueue as enqueue_workflow
from taskmq.outcome import Ack, Dead, Defer, DeferLimit
from taskmq.outcome import Retry as RetryOutcome
from taskmq.web import Dashboard
from taskmq.web.http import Request
from tests.support.servers import RedisServer
from tests.support.waiting import until
from tests.unit.web.shop import EVIL, end, forms, links, opened, text, worker

CUSTOMER = "/partitions?code=customer-42"


@pytest.fixture(scope="module")
def redis_server():
    server = RedisServer()
    yield server
    server.stop()


@pytest.fixture(params=["memory", "sqlite", "redis"])
def app(request, tmp_path):
    urls = {"memory": "memory://", "sqlite": f"sqlite:///{tmp_path}/tasks.db"}
    with App(urls.get(request.param) or request.getfixturevalue("redis_server").url()) as app:
        app.store.flush()
        app.store.heartbeat(worker(handlers=["ask", ROOT]), 600_000_000)
        yield app


def enqueue(app, count=5, partition="customer-42", **options):
    ask = app.ref("ask").using(partition=partition, **options)
    app.enqueue_many([ask.message() for _ in range(count)])


def claim(app):
    return app.store.claim(Claim(queues=["default"], limit=10, worker="w1")).deliveries


def assert_both_pages_say(app, sentence):
    with opened(app) as visitor:
        for url in ("/partitions", "/partitions?q=42", CUSTOMER):
            page = text(visitor.get(url))
            assert "customer-42" in page
            assert sentence in page, url


def test_a_partition_at_its_maximum_can_be_given_a_higher_one(app):
    enqueue(app, partition=Partition("customer-42", max_running=2))
    assert len(claim(app)) == 2
    assert_both_pages_say(app, "max_running=2")
    with opened(app) as visitor:
        overview = text(visitor.get("/"))
        assert "Customer customer-42 is at its maximum of 2 running tasks. It holds back 3 tasks." in overview
        assert "No problems found" not in overview
        assert "Longest wait –" not in overview
        form = dict(forms(visitor.get(CUSTOMER)))["/do/configure_partition"]
        assert visitor.post("/do/configure_partition", **form | {"weight": "0"}).status == 400
        page = visitor.follow(visitor.post("/do/configure_partition", **form | {"weight": "7", "max_running": "3"}))
    assert "Running 2 of 3" in text(page)
    assert "Weight 7" in text(page)
    assert len(claim(app)) == 1


@pytest.mark.parametrize("page_url", [CUSTOMER, f"{CUSTOMER}&queue=default"])
def test_customer_s_budget_is_shown_and_raised(app, page_url):
    app.queue("default").configure(partition_budget="100/h")
    enqueue(app, limit=Limit("llm", budget="1000/h", cost=60))
    deliveries = app.store.claim(Claim(queues=["default"], limit=9, worker="w")).deliveries
    assert_both_pages_say(app, "has 100 left, and its running tasks have reserved 120")
    app.store.settle(Settle(items=[Settlement(delivery, Ack()) for delivery in deliveries]))
    assert_both_pages_say(app, "has spent 120 of its budget")
    with opened(app) as visitor:
        form = dict(forms(visitor.get(page_url)))["/do/configure_partition"]
        assert form["budget"] == "100/h"
        assert "lots" in text(visitor.post("/do/configure_partition", **form | {"budget": "lots"}))
        page = visitor.follow(visitor.post("/do/configure_partition", **form | {"budget": "160/d"}))
    assert "Budget 160/d: 120 spent" in text(page)
    assert b'<rect class="f" width="75.0"' in page.body
    assert len(claim(app)) == 1


def test_a_spent_budget_is_named(app):
    enqueue(app, limit=Limit("llm", budget="100/h", cost=60))
    assert len(claim(app)) == 1
    assert_both_pages_say(app, "does not fit the budget of its limit llm")
    with opened(app) as visitor:
        assert "/limits?key=llm" in links(visitor.get(CUSTOMER))
        assert "Waiting, or raising the limit llm" in text(visitor.get(CUSTOMER))
        assert "Reached Its next task costs 60, and 40 of 100 are left. 1 4" in text(visitor.get("/limits?key=llm"))
        assert "Limit llm is reached. It holds back 4 tasks." in text(visitor.get("/"))


def test_a_handler_is_paused_and_resumed_on_the_handlers_page(app):
    app.store.forget("w1")  # its record does not say that it obeys pauses
    handle = app.ref("sync", partition="customer-42").enqueue()
    with opened(app) as visitor:
        form = dict(forms(visitor.get("/handlers")))["/do/pause_handler"]
        assert "Handler sync is paused" in text(visitor.follow(visitor.post("/do/pause_handler", **form)))
        assert visitor.post("/do/pause_handler", handler="synk").status == 400
        assert claim(app) == []
    with opened(app) as visitor:
        assert "Handler paused" in text(visitor.get(CUSTOMER))
        assert (
            b'taskmq_handler_paused{handler="sync"} 1.0' in Dashboard(app, access=lambda request: None).metrics().body
        )
        assert dict(forms(visitor.get(f"/tasks/{handle.id}")))["/do/resume_handler"]["handler"] == "sync"
        form = dict(forms(visitor.get("/handlers")))["/do/resume_handler"]
        assert "Handler sync is resumed" in text(visitor.follow(visitor.post("/do/resume_handler", **form)))
    assert len(claim(app)) == 1


def test_a_limit_is_paused_and_resumed_on_its_page(app):
    enqueue(app, limit=Limit("llm", 1))
    end(app, "default", Ack(), 1)
    with opened(app) as visitor:
        visitor.follow(visitor.post("/do/pause_limit", key="llm"))
        assert claim(app) == []
        assert_both_pages_say(app, "limit llm is paused by an operator")
        assert "taskmq limit" not in text(visitor.get(CUSTOMER))
    with opened(app) as visitor:
        for url in ("/", CUSTOMER):
            assert dict(forms(visitor.get(url)))["/do/resume_limit"]["key"] == "llm"
        form = dict(forms(visitor.get("/limits")))["/do/resume_limit"]
        assert "Limit llm is resumed" in text(visitor.follow(visitor.post("/do/resume_limit", **form)))
    assert len(claim(app)) == 1


def test_a_pause_names_the_task_that_caused_it(app):
    enqueue(app, limit=Limit("llm", 1))
    (delivery,) = claim(app)
    app.store.settle(Settle(items=[Settlement(delivery, DeferLimit(600_000_000), 1)]))
    with opened(app) as visitor:
        page = text(visitor.get("/limits"))
        assert f"{delivery.id[-8:]} of ask has paused it with Defer(limit=True)" in page
        assert "4 1 to come" in page
        assert "State deferred" in text(visitor.get(f"/tasks/{delivery.id}"))
        for url in ("/tasks", "/queues/default?state=retrying"):
            assert "Deferred" in text(visitor.get(url))


def test_a_failed_step_counts_once_and_is_not_done(app):
    is_broken = True

    @app.task(name="pay", retry=Retry(max_attempts=1))
    def pay() -> None:
        if is_broken:
            raise ValueError("the bank is closed")

    @app.task(name="ship")
    def ship(payment: None) -> None: ...

    run = app.start(ship.step(pay.step()))
    with app.worker():
        until(lambda: run.state() == "FAILED")
    shipping = [*run.steps()][1].id
    with opened(app) as visitor:
        assert "Failures 1 " in text(visitor.get("/workers"))
        assert "Failed tasks 1 " in text(visitor.get("/"))
        assert "1 failed task is kept" in text(visitor.get("/failures"))
        for url in ("/workflows", f"/workflows/{run.id}"):
            assert "0 of 2, 1 failed" in text(visitor.get(url))
        for url in ("/workflows", "/tasks", f"/workflows/{run.id}", f"/tasks/{run.id}", f"/tasks/{shipping}"):
            assert not re.search("max_attempts|taskmq workflow|FAILED|QUEUED", text(visitor.get(url))), url
        is_broken = False
        visitor.post("/do/retry_workflow", **dict(forms(visitor.get(f"/tasks/{shipping}")))["/do/retry_workflow"])
        with app.worker():
            until(lambda: run.state() == "SUCCEEDED")
        for url in ("/tasks", f"/workflows/{run.id}", f"/tasks/{run.id}"):
            assert "the bank is closed" not in text(visitor.get(url)), url


def test_a_deferred_task_is_not_said_to_wait_for_a_limit(app):
    enqueue(app, 1)
    end(app, "default", Defer(600_000_000), 1)
    assert_both_pages_say(app, "handler deferred it until")
    with opened(app) as visitor:
        assert "Backlog 1 ready, retrying or deferred" in text(visitor.get(CUSTOMER))


def test_a_paused_partition_is_named(app):
    enqueue(app)
    app.partition("default", "customer-42").pause()
    assert_both_pages_say(app, "customer-42 is paused by an operator")


def test_a_customer_with_only_a_failed_step_is_found(app):
    app.start([app.ref("ask").using(partition="customer-42").step()])
    end(app, "default", Dead("failed", "ValueError: refused"), 1)
    assert_both_pages_say(app, "failed task")
    with opened(app) as visitor:
        assert "ValueError: refused A step of a workflow" in text(visitor.get(CUSTOMER))


def test_shares_of_recent_starts(app):
    enqueue(app, 20, Partition("heavy", weight=3))
    enqueue(app, 20, "light")
    end(app, "default", Ack(), 8)
    with opened(app) as visitor:
        page = text(visitor.get("/partitions"))
        assert visitor.get("/search?q=light").headers["location"] == "/partitions?code=light"
    assert "75% 3" in page
    assert "25% 1" in page


def test_every_partition_can_be_reached_by_paging_and_by_search(app):
    app.enqueue_many([app.ref("ask").using(partition=f"customer-{number:03}").message() for number in range(260)])
    with opened(app) as visitor:
        for start, expected in (("/partitions", 260), ("/partitions?q=mer-", 260), ("/partitions?q=259", 1)):
            codes, url = set(), start
            while url:
                page_links = links(visitor.get(url))
                codes |= {link for link in page_links if "code=customer-" in link}
                url = next((link for link in page_links if "from=" in link), None)
            assert len(codes) == expected


def test_many_partitions_are_listed_by_name_only_on_request(app, monkeypatch):
    monkeypatch.setattr("taskmq.web.pages.partitions.MAX_LISTED_BY_NAME", 1)
    enqueue(app)
    enqueue(app, partition="customer-7")
    with opened(app) as visitor:
        assert "Next in turn" in text(visitor.get("/partitions"))
        assert CUSTOMER in links(visitor.get("/partitions"))
        assert CUSTOMER in links(visitor.get("/partitions?q=customer-42"))
        page_links = links(visitor.get("/partitions?q=42"))
        assert CUSTOMER not in page_links
        assert CUSTOMER in links(visitor.get(next(link for link in page_links if "by=name" in link)))


def test_names_stay_text_and_readers_cannot_change_anything(app):
    enqueue(app, partition=EVIL, limit=Limit(EVIL, 1))
    claim(app)
    with opened(app, act=False) as visitor:
        detail = next(link for link in links(visitor.get("/partitions")) if "code=" in link)
        for page in map(visitor.get, ("/partitions", "/limits", detail)):
            assert "alert" in text(page)
            assert b"<script>alert" not in page.body
            assert "\u202e" not in page.body.decode()
            assert forms(page) == []
        assert visitor.post("/do/pause_limit", key=EVIL).status == 403
        assert visitor.post("/do/configure_partition", queue="default", code=EVIL, weight="2").status == 403


def test_health_routes_need_no_access():
    with App("memory://") as app:
        dashboard = Dashboard(app, access=lambda request: None)
        statuses = [dashboard.answer(Request(method="GET", path=path)).status for path in ("/healthz", "/readyz", "/")]
    assert statuses == [200, 200, 403]


def heading_without_pauses(app):
    """Return the overview's heading. Apart from SQLite, the stores of these tests have a finding about durability."""
    return "Some tasks are paused" if app.config.url.startswith("sqlite") else "1 problem found"


def test_task_of_a_paused_customer_offers_to_resume_the_customer(app):
    enqueue(app, 1, ordered_by="order-7")
    app.partition("default", "customer-42").pause()
    (task,) = app.tasks()
    with opened(app) as visitor:
        overview = text(visitor.get("/"))
        assert heading_without_pauses(app) in overview
        assert "Ready to run 0 and 1 paused" in overview
        page = visitor.get(f"/tasks/{task.id}")
        assert "Customer customer-42" in text(page)
        visitor.post("/do/resume_partition", **dict(forms(page))["/do/resume_partition"])
    assert len(claim(app)) == 1


def test_overview_counts_the_paused_tasks_of_all_queues(app):
    app.enqueue_many(app.ref("job", queue=f"q{number % 12}", partition="acme").message() for number in range(24))
    app.customer("acme").pause()
    with opened(app) as visitor:
        assert "Ready to run 0 and 24 paused" in text(visitor.get("/"))


@pytest.mark.parametrize("order", [None, "invoice-7"])
def test_overview_does_not_subtract_a_capped_count_of_paused_tasks(app, order):
    enqueue(app, MAX_COUNTED + 500, ordered_by=order)
    app.customer("customer-42").pause()
    with opened(app) as visitor:
        page = text(visitor.get("/"))
    assert "Ready to run 10,500 including at least 10,000 paused" in page
    assert "paused, with at least 10,000 tasks waiting" in page


def test_overview_does_not_subtract_one_page_of_paused_customers(app):
    for number in range(MAX_PAGE_SIZE + 1):
        enqueue(app, 1, f"customer-{number}")
        app.customer(f"customer-{number}").pause()
    with opened(app) as visitor:
        assert "Ready to run 201 including at least 200 paused" in text(visitor.get("/"))


def test_paused_limit_is_neither_a_problem_nor_ready_to_run(app):
    app.limit("llm").pause()
    enqueue(app, limit=Limit("llm", 1))
    with opened(app) as visitor:
        overview = text(visitor.get("/"))
    assert heading_without_pauses(app) in overview
    assert "Ready to run 0 and 5 paused" in overview
    assert "until the queue is resumed" not in overview


def test_lowered_budget_is_named_for_its_tasks_and_those_behind_them(app, caplog):
    enqueue(app, 1, limit=Limit("llm", budget="100/h", cost=60))
    enqueue(app, 1, "other", ordered_by="order-7", limit=Limit("llm", budget="100/h", cost=60))
    behind = app.ref("ask").using(partition="other", ordered_by="order-7").enqueue()
    app.limit("llm").configure(budget="50/h")
    assert [record.message.partition(",")[0] for record in caplog.records] == ["a waiting task of llm costs 60"]
    assert claim(app) + claim(app) == []
    assert "its cost of 60 is above the whole budget" in app.why(behind.id)
    (task,) = app.tasks(partition="customer-42")
    with opened(app) as visitor:
        assert "customer-42 Waiting for a limit" in text(visitor.get("/partitions"))
        assert "Limit llm : budget 50/h" in text(visitor.get(f"/tasks/{task.id}"))


@pytest.mark.parametrize(("busy_slots", "is_reached"), [(0, True), (2, False)])
def test_overview_and_limits_page_agree_whether_a_limit_with_room_is_reached(app, busy_slots, is_reached):
    app.store.heartbeat(worker(handlers=["ask"], concurrency=2, running=busy_slots), 600_000_000)
    enqueue(app, limit=Limit("llm", 2))
    first, _ = claim(app)
    app.store.settle(Settle(items=[Settlement(first, Ack())]))
    with opened(app) as visitor:
        assert ("Limit llm is reached" in text(visitor.get("/"))) == is_reached
        assert ("Reached" in text(visitor.get("/limits"))) == is_reached


def test_filtered_tasks_page_has_no_counts_of_other_customers(app):
    enqueue(app, partition="other")
    with opened(app) as visitor:
        assert "Ready 5" in text(visitor.get("/tasks"))
        page = visitor.get("/tasks?partition=customer-42")
    assert "Ready 5" not in text(page)
    assert "/tasks?partition=customer-42&state=queued" in links(page)


def test_a_key_whose_tasks_cost_more_than_its_budget_is_listed(app):
    enqueue(app, limit=Limit("llm", budget="100/m", cost=60))
    app.limit("llm").configure(budget="50/m")
    assert not claim(app) + claim(app)
    with opened(app) as visitor:
        for url in ("/limits", "/limits?key=llm"):
            page = text(visitor.get(url))
            assert "Budget too low: 5 tasks cost more than the whole budget" in page
            assert "to come" not in page


def enqueue_orders(app):
    """Give customer-42 a running order with 30 tasks behind it, and customer-43 a held and a retrying order."""
    app.queue("default").configure(on_dead="hold")
    for customer, order, count in (("customer-42", "slow", 31), ("customer-43", "gone", 5), ("customer-43", "down", 8)):
        enqueue(app, count, customer, ordered_by=order)
    deliveries = {delivery.partition: delivery for delivery in claim(app)}
    outcomes = {"!gone": Dead("failed", "410 Gone"), "!down": RetryOutcome(600_000_000, "503 Unavailable")}
    app.store.settle(Settle(items=[Settlement(deliveries[code], outcome, 1000) for code, outcome in outcomes.items()]))


def test_customer_s_page_names_the_order_behind_which_its_tasks_wait(app):
    enqueue_orders(app)
    enqueue(app, 7, queue="exports")
    with opened(app) as visitor:
        page = text(visitor.get(CUSTOMER))
    assert "Its oldest tasks wait in the order !slow : order !slow is held by worker" in page
    assert "cancelling it, and a timeout for ask" in page
    assert "Backlog 37 " in page
    assert re.search(r"Slowest orders .* !slow Running 30 ", page)
    assert re.search(r"In each queue .* default .*? 30 .* exports .*? 7 ", page)


def test_customer_whose_orders_are_stopped_is_listed_found_and_released(app):
    enqueue_orders(app)
    own_page = "/partitions?code=customer-43"
    with opened(app) as visitor:
        listing, overview = text(visitor.get("/partitions")), text(visitor.get("/"))
        assert "2 customers and separate orders." in listing
        assert "!gone Order of customer-43" in listing
        assert "customer-43 Its orders are stopped 12 " in listing
        assert re.search(r"longest waits and largest backlogs .* customer-42 .* 30 .* customer-43 .* 12 ", overview)
        assert visitor.get("/search?q=customer-43").headers["location"] == own_page
        assert own_page in links(visitor.get("/partitions?q=R-43"))
        page = visitor.get(own_page)
        assert re.search(r"in the order !gone : order !gone is held by the failed task.* 410 Gone", text(page))
        assert re.search(r"Stopped orders .* !gone .* 4 .* !down .* 8 .* 503 Unavailable", text(page))
        visitor.post("/do/release_head", **dict(forms(page))["/do/release_head"])
    assert [delivery.partition for delivery in claim(app)] == ["!gone"]


@pytest.mark.parametrize("app", ["sqlite"], indirect=True)
def test_count_at_its_ceiling_says_so(app):
    enqueue(app, 10_001, ordered_by="x")
    with opened(app) as visitor:
        assert all("10,000+" in text(visitor.get(url)) for url in ("/", "/partitions", CUSTOMER))
    assert app.partition("default", "customer-42").info().waiting == 10_001


def test_idle_customer_is_configured_on_its_page(app):
    enqueue(app, partition="other")
    with opened(app) as visitor:
        form = dict(forms(visitor.get(CUSTOMER)))["/do/configure_partition"]
        page = visitor.follow(visitor.post("/do/configure_partition", **form | {"weight": "1", "max_running": "3"}))
    assert "Running 0 of 3" in text(page)


def test_names_of_customers_and_orders_stay_text(app):
    enqueue(app, 3, EVIL, ordered_by=EVIL)
    claim(app)
    with opened(app) as visitor:
        detail = next(link for link in links(visitor.get("/partitions")) if "code=" in link)
        for page in map(visitor.get, ("/", detail)):
            assert "alert" in text(page)
            assert b"<script>alert" not in page.body
            assert "\u202e" not in page.body.decode()


def test_pages_explain_the_waits_around_steps(app):
    step = app.task(name="embed", queue="parts")(lambda: None)
    document = app.task(name="document", ordered_by="offer")(lambda: [step.step(), step.step()])
    handle, successor = document.enqueue(), document.enqueue()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w1")).deliveries
    waiting = enqueue_workflow(app.store, delivery, decode(delivery.body), document.function(), new_workflow())
    app.store.settle(Settle(items=[Settlement(delivery, waiting)]))
    app.store.claim(Claim(queues=["parts"], limit=1, worker="w1"))
    with opened(app) as visitor:
        assert "Stopped partitions" not in text(visitor.get("/partitions?queue=default"))
        assert "run alongside the next task" in text(visitor.get("/confirm/skip_head?queue=default&code=!offer"))
    app.store.cancel([handle.id])
    with opened(app) as visitor:
        assert "Waiting for steps to stop" in text(visitor.get("/partitions?queue=default"))
        assert "running steps or children of a cancelled" in text(visitor.get(f"/tasks/{successor.id}"))
        assert "will be cancelled" in text(visitor.get(f"/tasks/{list(handle.steps())[1].id}"))
