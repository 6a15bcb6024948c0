"""Every page of the dashboard, over a real store."""

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from datetime import UTC, datetime
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urljoin

import pytest
from msgspec.structs import replace

from taskmq import App, ConfigError, QueueConfig, Retry, TransportUnavailable
from taskmq._stores.base import Totals
from taskmq.outcome import Dead
from taskmq.web import Access, Dashboard
from taskmq.web.failures import Groups, kind_of
from taskmq.web.http import Request, Response
from taskmq.web.pages.workflow import SAMPLE_SIZE
from taskmq.web.rendering import FOLDER
from taskmq.web.snapshot import Shared, Snapshot
from taskmq.web.timeline import NARROWEST, WIDTH, stretches
from tests.unit.web.shop import Visitor, end, fill, links, make_app, opened, text, worker


@pytest.fixture
def app() -> Iterator[App]:
    with make_app() as app:
        fill(app)
        yield app


def every_page(visitor: Visitor, start: str = "/") -> dict[str, Response]:
    """All pages that links lead to."""
    pages_by_link: dict[str, Response] = {}
    todo = [start]
    while todo:
        link = todo.pop()
        if link in pages_by_link or len(pages_by_link) > 300:
            continue
        pages_by_link[link] = page = visitor.get(link)
        todo += [href for href in links(page) if href.startswith("/")] if page.kind.startswith("text/html") else []
    return pages_by_link


def test_every_link_leads_to_a_page(app: App) -> None:
    with opened(app) as visitor:
        pages = every_page(visitor)
    assert {link: text(page) for link, page in pages.items() if page.status != 200} == {}
    kinds = {re.sub(r"[0-9a-f]{32}", "ID", link.partition("?")[0]) for link in pages}
    assert {
        "/",
        "/queues/mail",
        "/queues/mail/settings",
        "/tasks/ID",
        "/failures",
        "/bulk/retry",
        "/partitions",
    } <= kinds
    assert {"/schedules", "/workflows", "/workers", "/confirm/skip_head", "/confirm/cancel_task"} <= kinds


def test_task_text_is_escaped(app: App) -> None:
    """No page has an element, or a sign that turns the direction of text, which came out of a task."""
    with opened(app) as visitor:
        pages = [page for page in every_page(visitor).values() if page.kind.startswith("text/html")]
    assert any("<script>alert" in text(page) and "\\u202e" in text(page) for page in pages)
    assert not any(b"<script>alert" in page.body or "\u202e" in text(page) for page in pages)


def test_no_page_shows_the_password_of_a_url_in_a_task() -> None:
    url = "postgresql://me:open sesame@db/shop"
    with make_app() as app:
        app.ref("connect", queue="etl").enqueue(url, database=url)
        end(app, "etl", Dead(url, f"OSError: {url} is down", f"Traceback\nOSError: {url} is down"), 1)
        with opened(app) as visitor:
            pages = [page.body for page in every_page(visitor).values() if page.kind.startswith("text/html")]
    assert any(b"postgresql://me:***@db/shop" in page for page in pages)
    assert not any(b"sesame" in page for page in pages)


def test_a_short_last_attempt_is_on_the_timeline(app: App) -> None:
    """An attempt of a millisecond after a wait of a day is drawn wide enough to be seen, and inside the picture."""
    handle = app.ref("late", queue="late").enqueue()
    end(app, "late", Dead("failed"), 1)
    task = handle.info()
    last = list(stretches(replace(task, created_at=task.created_at - 86_400_000_000), app.store.now()))[-1]
    assert (last.kind, last.at, last.width) == ("ran", WIDTH - NARROWEST, NARROWEST)


def test_no_template_marks_text_as_safe() -> None:
    """Nothing but the engine decides what is escaped, and no page has styles or scripts in it, which are forbidden."""
    for template in (FOLDER / "templates").glob("*.html"):
        html = template.read_text(encoding="utf-8")
        assert not re.search(r"\|\s*safe|autoescape|style=|<script>|onclick", html), template.name


def test_secrets_are_redacted(app: App) -> None:
    with opened(app) as visitor:
        task = next(task for task in app.tasks(queue="mail") if task.kwargs.get("password"))
        done = next(task for task in app.tasks(queue="mail", state="SUCCEEDED"))
        bodies = [visitor.get(f"/tasks/{task.id}{part}").body.decode() for part in ("", "/arguments")]
        bodies += [visitor.get(f"/tasks/{done.id}{part}").body.decode() for part in ("", "/result")]
    assert all("•••" in body for body in bodies)
    assert not any("hunter2" in body or "abc" in re.sub(r"[0-9a-f]{12,}", "", body) for body in bodies)


@pytest.mark.parametrize(
    ("link", "status", "expected_error"),
    [
        ("/nowhere", 404, "There is no such page"),
        ("/queues/nowhere", 404, "There is no queue nowhere"),
        (f"/tasks/{'0' * 32}", 404, "There is no such task: it was never enqueued, or its retention has ended"),
        ("/queues/mail?state=odd", 400, "State must be one of ready, running"),
        ("/queues/mail?after=odd", 400, "odd"),
        ("/queues/mail?colour=red", 400, "Unknown parameter colour"),
        ("/?tz=Nowhere/City", 400, "tz=Nowhere/City is not a time zone"),
        ("/?tz=../../etc/passwd", 400, "is not a time zone"),
        ("/failures?since=yesterday", 400, "Since is not a whole number"),
        ("/partitions?queue=orders&code=%00", 400, "Code contains a NUL character"),
        ("/bulk/retry", 400, "The queue parameter is missing"),
        ("/bulk/burn?queue=mail", 404, "There is no action burn"),
    ],
)
def test_invalid_link_shows_error(app: App, link: str, status: int, expected_error: str) -> None:
    with opened(app) as visitor:
        page = visitor.get(link)
    assert page.status == status
    assert expected_error in text(page)


def test_unchanged_page_is_not_resent(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.get("/schedules?tz=Europe/Amsterdam")
        repeated = visitor.get("/workflows", **{"if-none-match": visitor.get("/workflows").headers["etag"]})
        other = visitor.get("/workflows", **{"if-none-match": page.headers["etag"]})
    assert (repeated.status, repeated.body) == (304, b"")
    assert re.fullmatch(r"\d\d:\d\d:\d\d", repeated.headers["taskmq-as-of"])
    assert other.status == 200


def test_dashboard_requires_access_rule(app: App) -> None:
    with pytest.raises(TypeError, match="access"):
        Dashboard(app)  # type: ignore[call-arg]
    page = Visitor(Dashboard(app, access=lambda request: None).answer).get("/")
    assert page.status == 403
    assert "mail" not in text(page)


def test_read_only_user_sees_no_buttons(app: App) -> None:
    with opened(app, act=False) as visitor:
        pages = every_page(visitor)
    assert {link: text(page) for link, page in pages.items() if page.status != 200} == {}
    assert not any('method="post"' in page.body.decode() for page in pages.values())


def test_overview_shows_last_state_during_outage(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    dashboard = Dashboard(app, access=lambda request: Access("kim"))
    visitor = Visitor(dashboard.answer)
    assert visitor.get("/").status == 200

    def away(*_: object) -> None:
        raise TransportUnavailable("connection refused")

    monkeypatch.setattr(app.store, "stats", away)
    dashboard._snapshots.forget()
    page = visitor.get("/")
    dashboard.close()
    assert page.status == 503
    assert "connection refused" in text(page)
    assert "mail" in text(page)


def test_a_store_that_lists_no_tasks_has_pages_of_queues(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """Where a store cannot list tasks, a queue's page has everything else, and says why they are missing."""

    def refused(*_: object) -> None:
        raise ConfigError("RabbitMQ shows no waiting tasks")

    monkeypatch.setattr(app.store, "line", refused)
    with opened(app) as visitor:
        page = visitor.get("/queues/mail")
    assert page.status == 200
    assert "The tasks cannot be shown: RabbitMQ shows no waiting tasks" in text(page)


def test_failure_groups_include_new_queues(app: App) -> None:
    groups = Groups(app.store)
    assert {group.kind.queue for group in groups.get(Snapshot.read(app.store)).groups} == {"mail", "orders"}
    app.ref("shop.bill", queue="bills", retry=Retry(max_attempts=1)).enqueue()
    end(app, "bills", Dead("failed", "KeyError: 'vat'"), 1)
    for shared in groups._cache._cache.values():
        shared.forget()
    assert {group.kind.queue for group in groups.get(Snapshot.read(app.store)).groups} == {"mail", "orders", "bills"}


def test_a_workflow_is_a_graph_of_its_stages() -> None:
    """The page of a workflow shows what each step waits for, and of how many steps it tells the states."""
    app = App("memory://")

    @app.task(name="shop.fetch")
    def fetch(order: int) -> int:
        return order

    @app.task(name="shop.report")
    def report(orders: list[int]) -> None: ...

    run = app.start(report.step([fetch.step(order) for order in range(SAMPLE_SIZE + 1)]), key="report-7")
    with app, opened(app) as visitor:
        assert f"/workflows/{run.id}" in links(visitor.get("/workflows"))
        page = visitor.get(f"/workflows/{run.id}")
    assert (page.status, page.body.count(b'class="box '), page.body.count(b'class="edge"')) == (200, 2, 1)
    assert "shop.fetch steps 1 to 1,001 1,000 ready of the first 1,000" in text(page)
    assert "1 waiting for steps it waits for 1,001 steps, among them step 1, shop.fetch, which is ready" in text(page)


def test_links_stay_where_the_dashboard_is_mounted(app: App) -> None:
    dashboard = Dashboard(app, access=lambda request: Access("kim", act=True))
    page = dashboard.answer(Request(method="GET", path="/queues/mail", root="/ops/tasks"))
    dashboard.close()
    targets = re.findall(r'(?:href|src|action)="([^"]+)"', page.body.decode())
    assert {target.split("/")[1:3] == ["ops", "tasks"] for target in targets if not target.startswith("#")} == {True}


def test_task_links_to_its_blocker(app: App) -> None:
    (stopped,) = app.store.partitions("orders", stopped=True)
    behind = next(task for task in app.tasks(queue="orders", state="QUEUED"))
    with opened(app) as visitor:
        page = visitor.get(f"/tasks/{behind.id}")
    assert f"/tasks/{stopped.held_by}" in links(page)


def test_time_zone_persists_across_links(app: App) -> None:
    with opened(app) as visitor:
        for link in ("/", "/partitions", "/failures", "/queues/mail"):
            html = visitor.get(f"{link}?tz=Europe/Amsterdam").body.decode()
            targets = re.findall(r'<a[^>]* href="(/[^"]+)"|<form[^>]* method="post" action="([^"]+)"', html)
            assert all("tz=Europe%2FAmsterdam" in "".join(target) for target in targets)
            searches = re.findall(r"<form(?![^>]*post)[^>]*>.*?</form>", html, re.DOTALL)
            assert searches
            assert all('name="tz" value="Europe/Amsterdam"' in form for form in searches)


def test_the_chosen_time_is_shown(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.get(f"/failures?since={app.store.now() - 1_200_000_000}").body.decode()
    assert re.search(r"selected>Since [^<]*\d\d:\d\d", page)


def test_search_finds_a_task_by_external_id_and_its_page_hides_the_attachment(app: App) -> None:
    handle = app.ref("shop.send", external_id="order <7>", attachment="secret").enqueue("ada")
    with opened(app) as visitor:
        response = visitor.get("/search?q=order+%3C7%3E")
        assert response.headers["location"] == f"/tasks/{handle.id}"
        page = text(visitor.follow(response))
    assert "order <7>" in page
    assert "secret" not in page


def test_search_finds_queues_and_tasks(app: App) -> None:
    with opened(app) as visitor:
        task = next(iter(app.tasks(queue="mail")))
        assert visitor.get(f"/search?q={task.id.upper()}").headers["location"] == f"/tasks/{task.id}"
        assert visitor.get("/search?q=imports").headers["location"] == "/queues/imports"
        assert "/queues/imports" in links(visitor.follow(visitor.get("/search?q=impo")))
        assert "No task matches" in text(visitor.follow(visitor.get("/search?q=unknown")))


@pytest.mark.parametrize("name", ["a/../b", "..", ".a//b/", "x/settings", "{a}:b"])
def test_each_queue_has_a_page(app: App, name: str) -> None:
    app.ref("shop.send", queue=name).enqueue()
    with opened(app) as visitor:
        for page in (visitor.get("/"), visitor.get(f"/tasks?q={name[:-1] or name}")):
            page_links = [*links(page), page.headers.get("location", "")]
            pages = [visitor.get(urljoin("http://dash.example/", link)) for link in page_links if "/queues/" in link]
            assert any(f"<h1>{name}</h1>" in page.body.decode() for page in pages)


def test_an_error_of_one_huge_word_is_grouped(app: App) -> None:
    """Failures are grouped in time that grows with the length of their errors, and not with its square."""
    task = next(iter(app.tasks(queue="imports")))
    assert kind_of(replace(task, error=f"E: {'x' * 4_000_000} x1y 2")).message == "x" * 200
    assert kind_of(replace(task, error="E: no x1y\t22 a.1, b")).message == "no … … … b"


@pytest.mark.parametrize("decision", [False, "", True])
def test_only_access_object_grants_access(app: App, decision: object) -> None:
    task = next(iter(app.tasks(queue="mail")))
    visitor = Visitor(Dashboard(app, access=lambda request: decision).answer)  # type: ignore[arg-type, return-value]
    assert visitor.get(f"/tasks/{task.id}/arguments").status == 403
    assert visitor.get("/").status == 403


def test_positional_secrets_are_redacted(app: App) -> None:
    """A parameter that is named like a secret is covered however it was passed, and so is a header's key."""

    @app.task(queue="logins")
    def login(user: str, password: str, headers: dict[str, str], *tokens: str) -> None: ...

    task = login.enqueue("Ada", "hunter2", {"X-Api-Key": "hunter3"}, "hunter4", "hunter5")
    with opened(app) as visitor:
        for link in (f"/tasks/{task.id}", f"/tasks/{task.id}/arguments", "/bulk/cancel?queue=logins"):
            page_text = text(visitor.get(link))
            assert ("Ada" in page_text, "hunter" in page_text) == (True, False), link


def test_a_store_is_asked_again_soon_after_a_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """After a read that took ten seconds to fail, the next one follows in ten seconds, not minutes."""
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr("taskmq.web.snapshot.time", clock)

    def read() -> str:
        if clock.now:
            return "back"
        clock.now = 10
        raise TransportUnavailable("no answer")

    shared = Shared(read)
    assert shared.get() is None
    clock.now = 20
    assert shared.get() == "back"


def test_invalid_return_url_is_handled_as_invalid_link(app: App) -> None:
    with opened(app) as visitor:
        page = visitor.follow(visitor.post("/do/pause_queue", queue="mail", back="/?path=1"))
    assert "Unknown parameter path" in text(page)


def test_a_finding_leads_to_its_queue(app: App) -> None:
    """The link of a stopped partition shows it, although another queue with partitions comes first."""
    app.ref("shop.bill", queue="bills").using(partition="customer-7").enqueue()
    with opened(app) as visitor:
        page_links = re.findall(r'<a href="([^"]+)">([^<]+)', visitor.get("/").body.decode())
        links_by_label = {label: link for link, label in page_links}
        assert "Blocked by a failed task" in text(visitor.get(links_by_label["Show stopped customers and orders"]))
    assert links_by_label["See the queue"] == "/queues/imports"


def test_priority_offset_is_not_shown_as_wait_time() -> None:
    """In an aging queue an urgent task that has just come has not waited for minutes."""
    with App("memory://", queues={"mail": QueueConfig(order="aging", share=None)}) as app, opened(app) as visitor:
        app.ref("shop.send", queue="mail", priority=9).enqueue()
        assert "4 min" not in text(visitor.get("/queues/mail"))


def test_the_rules_of_a_task_are_in_the_chosen_zone(app: App) -> None:
    """The sentences that say why a task waits have their times in the zone of the page."""
    due = datetime(datetime.now(UTC).year + 2, 1, 3, 12, tzinfo=UTC)  # next year may have begun in Tokyo
    task = app.ref("shop.send", queue="mail").using(run_after=due).enqueue()
    with opened(app) as visitor:
        page_text = text(visitor.get(f"/tasks/{task.id}?tz=Asia/Tokyo"))
    assert (f"3 Jan {due.year}, 21:00" in page_text, "T12:00" in page_text) == (True, False)


def test_damaged_task_is_flagged(tmp_path: Path) -> None:
    with App(f"sqlite:///{tmp_path}/shop.db") as app, opened(app) as visitor:
        task = app.ref("shop.send").enqueue("Ada")
        with closing(sqlite3.connect(tmp_path / "shop.db")) as database, database:
            database.execute("UPDATE taskmq_tasks SET body = '{garbage'")
        assert "Its stored arguments are damaged" in text(visitor.get(f"/tasks/{task.id}"))


def test_the_badge_counts_stopped_partitions(app: App) -> None:
    (partition,) = app.store.partitions("orders", stopped=True)
    with opened(app) as visitor:
        assert "Customers 1 Limits" in text(visitor.get("/workers"))
        visitor.post("/do/release_head", queue="orders", code=partition.code)
        assert "Customers Limits" in text(visitor.get("/workers"))


@pytest.mark.parametrize(
    ("queue", "state", "expected_text"),
    [
        ("imports", "QUEUED", "How to unblock it Resuming queue imports"),
        ("orders", "QUEUED", "How to unblock it Retrying or skipping the failed task"),
        ("mail", "QUEUED", "How to unblock it A worker for mail alone"),
        ("mail", "FAILED", "2 other tasks failed the same way since"),
        ("orders", "FAILED", "Other failures in orders"),
    ],
)
def test_task_page_suggests_next_action(app: App, queue: str, state: str, expected_text: str) -> None:
    task = next(iter(app.tasks(queue=queue, state=state)))
    with opened(app) as visitor:
        assert expected_text in text(visitor.get(f"/tasks/{task.id}"))


def test_workers_page_shows_tasks_per_minute(app: App, monkeypatch: pytest.MonkeyPatch) -> None:
    """A worker that has done 700 tasks between reports 20 seconds apart does 2,100 a minute."""
    dashboard = Dashboard(app, access=lambda request: Access("kim"))
    dashboard._history.stop()
    for at, done in ((20_000_000, 50), (40_000_000, 750)):
        snapshot = Snapshot(at, [], [worker(seen_at=at, totals={"mail": Totals(succeeded=done)})])
        monkeypatch.setattr(dashboard._snapshots, "get", lambda snapshot=snapshot: snapshot)
        dashboard._history.tick()
    assert " 2,100 750 " in text(Visitor(dashboard.answer).get("/workers"))


def test_a_dead_task_with_a_damaged_body_is_flagged(tmp_path: Path) -> None:
    with make_app(f"sqlite:///{tmp_path / 'shop.db'}") as app, opened(app) as visitor:
        task = app.ref("shop.send", queue="mail").enqueue("kim")
        end(app, "mail", Dead("failed", "TimeoutError"), 1)
        with closing(sqlite3.connect(tmp_path / "shop.db")) as connection, connection:
            connection.execute("UPDATE taskmq_history SET body = '{'")
        page_text = text(visitor.get(f"/tasks/{task.id}"))
    assert "Its stored arguments are damaged" in page_text
    assert "TimeoutError" in page_text
