"""What the pages say about steps, customers, errors and outages is true."""

import re
from dataclasses import replace

import pytest

from taskmq import App, Limit
from taskmq._jobs.workflows.runtime import ROOT
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack, Dead
from taskmq.web.pages import partitions, workflows
from taskmq.web.snapshot import Snapshot, stopped_partitions_badge
from tests.support.servers import RedisServer
from tests.support.waiting import until
from tests.unit.web.shop import end, finish, forms, links, opened, text, worker
from tests.unit.web.stores import URLS, on_each_store


@pytest.fixture
def app(request, tmp_path):
    with App(URLS[getattr(request, "param", "memory")](tmp_path)) as app:
        app.store.heartbeat(worker(handlers=["send", ROOT]), 600_000_000)
        yield app


def test_step_s_arguments_name_the_steps_that_provide_them(app):
    send = app.task(name="send")(lambda to=None, options=None, password=None: None)
    last_step = send.step(send.step("a@example.com"), options={"cc": [send.step(), send.step()]}, password=send.step())
    *_, step = app.start(last_step).steps()
    with opened(app) as visitor:
        page = text(visitor.get("/tasks"))
        assert (
            'to="<result of step 1>", options={"cc":"<results of steps 2 to 3>"}, password="<result of step 4>"' in page
        )
        assert "can no longer succeed" in text(visitor.get(f"/confirm/cancel_task?task={step.id}"))


def test_cancelled_step_is_not_done(app):
    root = app.start([app.ref("send").step(number) for number in range(3)])
    app.handle(next(root.steps()).id).cancel()
    with opened(app) as visitor:
        assert all(" 0 of 3 " in text(visitor.get(url)) for url in ("/workflows", f"/workflows/{root.id}"))


def test_steps_whose_outcomes_were_not_read_count_as_finished_and_not_as_done(app, monkeypatch):
    monkeypatch.setattr(workflows, "MAX_PAGE_SIZE", 2)
    root = app.start([app.ref("send").step(number) for number in range(5)])
    end(app, "default", Ack(), 1)
    with opened(app) as visitor:
        page = text(visitor.get("/workflows"))
        assert " 1 of 5 " in page
        assert " of 5 finished" not in page
        app.handle([*root.steps()][-1].id).cancel()
        assert " 2 of 5 finished " in text(visitor.get("/workflows"))
        assert " 1 of 5 Enqueued " in text(visitor.get(f"/workflows/{root.id}"))


def test_search_finds_the_steps_that_receive_the_text_from_a_matching_step(app):
    send = app.task(name="send")(lambda to=None, password=None: to)
    first = send.step("a@example.com")
    root = app.start([send.step(send.step(to=first)), send.step(password=first), send.step(send.step("b"))])
    with app.worker(concurrency=1) as running_worker:
        running_worker.drain()
    with opened(app) as visitor:
        page = visitor.get("/tasks?q=a@example.com")
    listed_steps = [step for step in root.steps() if f"/tasks/{step.id}" in links(page)]
    assert [(len(step.args), *step.kwargs) for step in listed_steps] == [(1,), (0, "to"), (1,)]
    assert "found only after an earlier step that matches" in text(page)


@on_each_store
def test_badge_counts_held_orders_up_to_its_limit(app, monkeypatch):
    for queue in ("hooks", "mail"):
        app.queue(queue).configure(on_dead="hold")
        app.enqueue_many(app.ref("send", queue=queue, ordered_by=f"o{n}").message() for n in range(2))
        end(app, queue, Dead("failed", "Gone"), 2)
    app.ref("send", queue="hooks", partition="acme").enqueue()
    app.customer("acme").pause()
    assert stopped_partitions_badge(app.store, Snapshot.read(app.store)) == "4"
    monkeypatch.setattr("taskmq.web.snapshot.BADGE", 3)
    assert stopped_partitions_badge(app.store, Snapshot.read(app.store)) == "3+"


def test_customer_s_page_begins_with_pauses_and_holds_in_any_queue(app):
    for queue in ("default", "mail"):
        app.ref("send", queue=queue, partition="acme").enqueue()
    app.queue("hooks").configure(on_dead="hold")
    app.ref("send", queue="hooks", partition="acme", ordered_by="a").enqueue()
    end(app, "hooks", Dead("failed", "Gone"), 1)
    app.customer("acme", queue="mail").pause()
    with opened(app) as visitor:
        page = text(visitor.get("/partitions?code=acme"))
    assert "A failed task holds one of its orders in queue hooks . In queue mail: Paused" in page
    assert "A worker for" not in page
    app.customer("acme", queue="hooks").pause()
    with opened(app) as visitor:
        assert "It is paused in queue hooks" in text(visitor.get("/partitions?code=acme"))


def test_error_codes_are_separate_groups_with_one_retry_for_all(app):
    for error in ("DatabaseError: ORA-12541: failed", "DatabaseError: ORA-00001: failed", "TimeoutError"):
        app.enqueue_many(app.ref("send").message() for _ in range(3))
        end(app, "default", Dead("max_attempts", error), 3)
    with opened(app) as visitor:
        page = visitor.get("/failures")
        assert all(part in text(page) for part in ("ORA-12541", "ORA-00001", "TimeoutError : no message"))
        assert "/bulk/retry?queue=default&handler=send" in links(page)
        preview = text(visitor.get("/bulk/retry?queue=default"))
        assert all(part in preview for part in ("Retry 9 tasks", "ORA-12541", "ORA-00001"))


def test_long_traceback_keeps_its_end(app):
    handle = app.ref("send").enqueue()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w1")).deliveries
    outcome = Dead("failed", "Refused", traceback="frame\n" * 1200 + "the final exception")
    app.store.settle(Settle(items=[Settlement(delivery, outcome)]))
    with opened(app) as visitor:
        assert "the final exception" in text(visitor.get(f"/tasks/{handle.id}"))


def test_pages_say_that_a_queue_s_only_worker_is_silent(app, monkeypatch):
    handle = app.ref("send", partition="acme").enqueue()
    urls = (f"/tasks/{handle.id}", "/queues/default", "/partitions?code=acme")
    with opened(app) as visitor:
        assert not any("has reported for" in text(visitor.get(url)) for url in urls)
    snapshot = Snapshot.read(app.store)
    monkeypatch.setattr(Snapshot, "read", lambda store: replace(snapshot, at=snapshot.at + 20_000_000))
    with opened(app) as visitor:
        assert all("of queue default has reported for" in text(visitor.get(url)) for url in urls)
        assert "Its workers have stopped reporting." in text(visitor.get("/queues/default"))
        assert "no worker is running" in text(visitor.get("/"))


def test_task_s_explanation_does_not_count_a_silent_worker(app, monkeypatch):
    url = f"/tasks/{app.ref('send', partition='acme').enqueue().id}"
    with opened(app) as visitor:
        assert "1 worker subscribes" in text(visitor.get(url))
        silent_workers = [replace(info, seen_at=info.seen_at - 20_000_000) for info in app.store.workers()]
        monkeypatch.setattr(type(app.store), "workers", lambda store: silent_workers)
        page = text(visitor.get(url))
    assert "no worker of its queue has reported for" in page.lower()
    assert "worker subscribes" not in page
    with opened(app) as visitor:
        customer_page = text(visitor.get("/partitions?code=acme"))
    assert "Workers are silent: no worker of its queue has reported for" in customer_page
    assert "for its turn" not in page + customer_page


def test_overview_lists_each_pause_and_customer_once(app):
    for queue in ("default", "mail"):
        app.ref("send", queue=queue, partition="acme").using(limit=Limit("smtp", 1)).enqueue()
    app.limit("smtp").pause()
    app.store.claim(Claim(queues=["default", "mail"], limit=2, worker="w1"))
    app.handler("send").pause()
    with opened(app) as visitor:
        page = visitor.get("/")
    assert len(re.findall("imit smtp is paused", text(page).partition("Ready to run")[0])) == 1
    assert page.body.count(b">acme<") == 1
    assert [path for path, _ in forms(page)] == ["/do/resume_handler", "/do/resume_limit"]


@on_each_store
def test_one_button_restarts_the_stopped_orders_of_all_queues(app):
    first_ids = set()
    for queue in ("hooks", "mail"):
        app.queue(queue).configure(on_dead="hold")
        send = app.ref("send", queue=queue)
        unordered = send.enqueue()
        end(app, queue, Dead("failed", "Invalid"), 1)
        messages = [send.using(partition=f"c{n % 2}", ordered_by=f"order {n}").message() for n in range(7)]
        first_ids |= {handle.id for handle in app.enqueue_many(messages)}
        end(app, queue, Dead("failed", "Unavailable"), 7)
        for number in range(7):
            send.using(partition=f"c{number % 2}", ordered_by=f"order {number}").enqueue()
    with opened(app) as visitor:
        preview = visitor.get(next(link for link in links(visitor.get("/")) if "held" in link))
        assert "14 tasks hold their orders, and each runs first there" in text(preview)
        ((action, fields),) = forms(preview)
        assert "Retried 14 tasks; none are left" in text(
            finish(visitor, visitor.post(action, **fields | {"pace": "3"}))
        )
    deliveries = app.store.claim(Claim(queues=["hooks", "mail"], limit=14, worker="w1")).deliveries
    assert {delivery.id for delivery in deliveries} == first_ids
    assert unordered.state() == "FAILED"


def test_trial_of_a_restart_omits_a_task_that_was_skipped_after_the_preview(app):
    send = app.ref("send", queue="hooks")
    handles = app.enqueue_many(send.using(ordered_by=f"order-{n}").message() for n in range(12))
    end(app, "hooks", Dead("failed", "Unavailable"), 12)
    with opened(app) as visitor:
        ((action, fields),) = forms(visitor.get(next(link for link in links(visitor.get("/")) if "held" in link)))
        assert app.partition("hooks", "!order-0").skip_head()
        visitor.post(action, **fields | {"n": "first", "ids": f"{handles[0].id},{handles[1].id}"})
    assert [handle.state() for handle in handles[:2]] == ["FAILED", "QUEUED"]


def test_orders_of_customers_fill_no_further_pages(app):
    app.enqueue_many(app.ref("send", partition=f"c{n % 3}", ordered_by=f"o{n}").message() for n in range(500))
    app.ref("send", ordered_by="separate").enqueue()
    with opened(app) as visitor:
        page = visitor.get("/partitions")
    assert "!separate" in text(page).partition("Next in turn")[0]
    assert not any("from=" in link for link in links(page))


def test_mistyped_zone_stays_out_of_the_links(app):
    with opened(app) as visitor:
        assert not any("tz=" in link for link in links(visitor.get("/workers?tz=Nowhere")))


def test_bulk_retry_and_overview_recover_after_an_outage():
    server = RedisServer("--appendonly", "yes", "--appendfsync", "always")
    with App(server.url()) as app, opened(app) as visitor:
        app.enqueue_many(app.ref("send").message() for _ in range(5))
        end(app, "default", Dead("failed", "Unavailable"), 5)
        ((action, fields),) = forms(visitor.get("/bulk/retry?queue=default"))
        ((action, fields),) = forms(visitor.follow(visitor.post(action, **fields | {"pace": "2"})))
        server.kill()
        page = visitor.follow(visitor.post(action, **fields))
        assert "Retried 2 tasks so far" in text(page)
        assert b"data-again" not in page.body
        assert "No worker has reported" not in text(visitor.get("/handlers"))
        visitor.get("/")
        server.start()
        until(lambda: not re.search("cannot be reached|not responding", text(visitor.get("/"))), 15)
        ((action, fields),) = forms(page)
        assert "Retried 5 tasks; none are left" in text(finish(visitor, visitor.post(action, **fields)))
    server.stop()


@pytest.mark.parametrize("is_paused", [False, True])
def test_customers_offer_a_further_page_only_if_it_has_rows(app, is_paused):
    for number in range(partitions.PAGE_SIZE + 1):
        if number == partitions.PAGE_SIZE:
            with opened(app) as visitor:
                assert not re.search("from=|after=|turn=", " ".join(links(visitor.get("/partitions"))))
        app.ref("send", partition=f"c{number:02}").enqueue()
        if is_paused:
            app.customer(f"c{number:02}").pause()
    with opened(app) as visitor:
        further_links = [link for link in links(visitor.get("/partitions")) if re.search("from=|after=|turn=", link)]
        assert len(further_links) == 2
        assert all("c50" in text(visitor.get(link)) for link in further_links)


def test_overview_names_the_other_queues_of_a_customer(app):
    for queue in ("default", "mail"):
        app.ref("send", queue=queue, partition="acme").enqueue()
    with opened(app) as visitor:
        assert re.search(r"default \(also waits in mail\)|mail \(also waits in default\)", text(visitor.get("/")))


def test_held_parameter_is_a_boolean(app):
    app.ref("send").enqueue()
    end(app, "default", Dead("failed", "Error"), 1)
    with opened(app) as visitor:
        assert "Retry 1 task of default" in text(visitor.get("/bulk/retry?queue=default&held=0"))
        assert "Retry 0 tasks of stopped orders" in text(visitor.get("/bulk/retry?queue=default&held=1"))
        assert [visitor.get(f"/bulk/retry?held={value}").status for value in ("0", "perhaps")] == [400, 400]


def test_overview_counts_the_held_orders_that_doctor_names(app):
    app.enqueue_many(app.ref("send", ordered_by=f"o{number} (x)").message() for number in (0, 1, 0, 1))
    end(app, "default", Dead("failed", "Error"), 2)
    assert any(finding.text.startswith("2 orders (!o0 (x), !o1 (x)) of queue") for finding in app.doctor())
    with opened(app) as visitor:
        assert "2 orders of queue default are stopped at a failed task" in text(visitor.get("/"))
