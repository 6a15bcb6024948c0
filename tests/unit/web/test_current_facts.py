"""Pages say nothing that is outdated or only partly true."""

import re

import pytest

from taskmq import App, Partition, QueueConfig
from taskmq._operate.why.search import Scan
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack, Dead
from taskmq.testing import Sandbox
from taskmq.web.pages import partition as partition_page
from tests.unit.web.shop import end, forms, links, opened, text, worker


@pytest.fixture
def app():
    with App("memory://", queues={"mail": QueueConfig(max_running=40)}) as app:
        yield app


def test_overview_notices_a_new_worker(app):
    app.ref("send").enqueue()
    with opened(app) as visitor:
        assert "no live worker subscribes" in text(visitor.get("/"))
        app.store.heartbeat(worker(handlers=["send"]), 600_000_000)
        visitor._answer.__self__._snapshots.forget()  # as after two seconds
        page = text(visitor.get("/"))
    assert ("no live worker subscribes" in page, "Checked at" in page) == (False, True)


def test_heading_counts_the_errors_and_warnings_but_no_changed_setting(app):
    app.ref("send", queue="mail").enqueue()
    app.queue("mail").configure(max_running=5)
    app.queue("mail").pause()
    with opened(app) as visitor:
        page = visitor.get("/")
    levels = re.findall(r'class="level \w+">(\w+)', page.body.decode())
    assert (levels[-2:], "/queues/mail/settings" in links(page)) == (["Paused", "Changed"], True)
    assert f"{len(levels) - 2} problem" in text(page)


def test_customer_is_at_its_maximum_although_its_next_task_has_just_started(app, monkeypatch):
    app.store.heartbeat(worker(handlers=["send"]), 600_000_000)
    app.enqueue_many([app.ref("send", partition=Partition("acme", max_running=2)).message() for _ in range(6)])
    claim, read_partitions = Claim(queues=["default"], limit=9, worker="w1"), partition_page.read_partitions
    first, _ = app.store.claim(claim).deliveries

    def read_before_a_start(*arguments):
        infos = read_partitions(*arguments)
        app.store.settle(Settle(items=[Settlement(first, Ack())]))
        app.store.claim(claim)
        return infos

    monkeypatch.setattr(partition_page, "read_partitions", read_before_a_start)
    with opened(app) as visitor:
        page = text(visitor.get("/partitions?code=acme"))
    assert ("In queue default: At its maximum" in page, "A higher max_running" in page) == (True, True)
    assert not re.search("its turn|ordered_by|hangs", page)


@pytest.mark.parametrize("state", ["failed", "scheduled", "running", "queued"])
def test_filter_by_state_finds_the_tasks_that_the_scan_does_not_reach(app, monkeypatch, state):
    monkeypatch.setattr("taskmq.web.pages.tasks.scan", lambda *arguments: Scan([], "cursor", 26_000))
    send = app.ref("send")
    app.enqueue_many([send.using(delay=delay).message(to="kim") for delay in [0] * 6 + [3600] * 2])
    end(app, "default", Dead("failed", "Bounce"), 2)
    app.store.claim(Claim(queues=["default"], limit=2, worker="w1"))
    with opened(app) as visitor:
        page = visitor.get(f"/tasks?state={state}")
    assert {link for link in links(page) if "/tasks/" in link} == {
        f"/tasks/{task.id}" for task in app.tasks(state=state)
    }
    assert (text(page).count('"kim"'), "All tasks have been searched" in text(page)) == (2, True)


def test_workflow_has_all_its_customers_and_no_button_that_would_be_refused(app):
    pay = app.task(name="pay")(lambda: None)
    with Sandbox(app) as sandbox, opened(app) as visitor:
        job = app.start([pay.using(partition=customer).step() for customer in ("acme", "bolt", "cato")])
        end(app, "default", Dead("failed", "Declined"), 3)
        sandbox.run(raise_errors=False)
        visitor.post("/do/delete_task", task=list(job.steps())[2].id)
        for url in ("/workflows", f"/workflows/{job.id}"):
            page = visitor.get(url)
            assert ("acme , bolt" in text(page), forms(page)) == (True, [])


def test_paused_queue_has_a_whole_sentence(app):
    app.queue("mail").pause()
    with opened(app) as visitor:
        assert "It is paused" in text(visitor.get("/queues/mail"))


def test_note_of_a_blocked_schedule_has_links_and_code(app):
    app.every("1m", name="sync")(app.task(name="sync")(lambda: None))
    with Sandbox(app) as sandbox:
        app.queue("default").pause()
        sandbox.run("30m")
        (task,) = app.tasks()
        with opened(app) as visitor:
            page = visitor.get("/schedules")
    assert (b"`" in page.body, page.body.count(f"<code><bdi>taskmq why {task.id}".encode())) == (False, 2)
    assert links(page).count(f"/tasks/{task.id}") > 1
