"""Hidden values affect no page, and no task or parameter breaks a page."""

import json
import re
import uuid
from dataclasses import dataclass
from typing import Annotated, NamedTuple
from urllib.parse import urlencode

import msgspec
import pytest

from taskmq import App
from taskmq._model.envelope import Envelope, encode
from taskmq._model.ids import new_id
from taskmq._model.message import Message
from taskmq._stores.base import Enqueue
from taskmq.outcome import Ack, Dead
from taskmq.testing.clock import FakeClock
from taskmq.web.pages import tasks as tasks_page
from tests.stores.factories import IMPLEMENTATIONS, STORES
from tests.unit.web.shop import end, forms, links, opened, text

OVERRIDE = "\N{RIGHT-TO-LEFT OVERRIDE}"


@pytest.fixture(params=IMPLEMENTATIONS)
def app(request, tmp_path):
    folder = tmp_path / f"s{uuid.uuid4().hex}"
    folder.mkdir()
    with App("memory://") as app:
        app.clock = FakeClock()
        app._store = STORES[request.param](app.clock, folder)
        yield app


def search_pages(visitor, query):
    """Return the listed ids, the cursor and the count of each page of a search."""
    pages, url = [], f"/tasks?q={query}"
    while url is not None:
        page = visitor.get(url)
        url = next((link for link in links(page) if "after=" in link), None)
        pages.append((re.findall(r'data-key="(\w{32})"', page.body.decode()), url and url.replace(query, "")))
    return pages


@pytest.mark.parametrize("max_page_size", [None, 21])
def test_search_pages_do_not_depend_on_hidden_values(app, monkeypatch, max_page_size):
    monkeypatch.setattr("taskmq._operate.why.search.SCAN_SIZE", 30)
    monkeypatch.setattr(app.store, "max_page_size", max_page_size, raising=False)
    for name, value in {"PAGE_SIZE": 2, "FIRST_SEARCH_SIZE": 30, "NEXT_SEARCH_SIZE": 60}.items():
        monkeypatch.setattr(tasks_page, name, value)
    sync = app.task(name="sync")(lambda note, api_key, url: None)
    visible = {3, 4, 40, 70, 71, 72, 73, 74, 119}
    handles = app.enqueue_many(
        sync.message("right wrong" if number in visible else "", "right-secret", "redis://me:right-password@host")
        for number in range(120)
    )
    end(app, "default", Ack(), 50)
    with opened(app, act=False) as visitor:
        pages = search_pages(visitor, "right")
        assert pages == search_pages(visitor, "wrong")
        assert sorted(task_id for ids, _ in pages for task_id in ids) == sorted(handles[n].id for n in visible)
        for guess in ("right-s", "right-p"):
            assert search_pages(visitor, guess) == search_pages(visitor, "wrong-guess")


class Login(NamedTuple):
    user: str
    password: str


class Packed(msgspec.Struct, array_like=True, tag=True):
    user: str
    token: str


class Renamed(msgspec.Struct, rename={"secret": "s"}):
    secret: str


@dataclass
class Accounts:
    by_shop: dict[str, list[Login | None]]


def test_fields_that_only_annotations_name_are_hidden():
    with App("memory://") as app:

        @app.task(name="fetch")
        def fetch(login: Login, accounts: Accounts, *packed: Packed, pair: Annotated[tuple[int, Renamed], 1]) -> Login:
            return login

        login = Login("shop", "plum-tree")
        handle = fetch.enqueue(login, Accounts({"a": [login]}), Packed("shop", "plum"), pair=(1, Renamed("plum")))
        with app.worker() as worker:
            assert worker.drain(30)
        with opened(app) as visitor:
            task_page = visitor.get(f"/tasks/{handle.id}")
            for url in ("/tasks", f"/tasks/{handle.id}", *(link for link in links(task_page) if handle.id in link)):
                assert b"plum" not in visitor.get(url).body, url
            assert '[ "shop", "•••" ]' in text(task_page)
            assert b"data-key" not in visitor.get("/tasks?q=plum").body
            assert b"data-key" in visitor.get("/tasks?q=shop").body


def nested(depth):
    return b"[" * depth + b"]" * depth


@pytest.mark.parametrize("depth", [600, 985, 100_000])
def test_deeply_nested_values_break_no_page(app, depth):
    deep = Message(id=new_id(), queue="default", handler="h", body=encode(Envelope(args=msgspec.Raw(nested(depth)))))
    app.store.enqueue(Enqueue(messages=[deep]))
    end(app, "default", Dead("failed", "ValueError: no"), 1)
    with_result = app.ref("h").enqueue()
    end(app, "default", Ack(nested(depth)), 1)
    other = app.ref("h").enqueue("plain")
    app.store.enqueue(Enqueue(messages=[msgspec.structs.replace(deep, id=new_id())]))
    assert len(list(app.tasks())) == 4
    with opened(app) as visitor:
        urls = ["/", "/tasks", "/tasks?q=args", "/failures", "/queues/default", "/handlers", "/workflows"]
        for task_id in (deep.id, with_result.id):
            urls += [f"/tasks/{task_id}", f"/tasks/{task_id}/arguments", f"/tasks/{task_id}/result"]
        assert {url: visitor.get(url).status for url in urls} == dict.fromkeys(urls, 200)
        assert other.id in visitor.get("/tasks?q=plain").body.decode()


def test_changed_cursor_is_not_an_outage(app):
    app.enqueue_many(app.ref("h").message(number) for number in range(3))
    end(app, "default", Dead("failed", "ValueError: no"), 1)
    huge = 10**30
    positions = [[huge, 1], [1, huge], [1, "x"], [1, "\0"], [1, 1], [2**63 - 1, "f" * 32], [-5, "é"], [1, 99, huge]]
    positions += [[[huge, 1, 1]], [None, [2**62, 2**62, 2**62, "x"]], [[2**62] * 3], [1, 99], [1, -1, 1, "x", "y", "z"]]
    with opened(app) as visitor:
        for cursor in ["x", "é" * 40, "f" * 33, "[", *map(json.dumps, positions)]:
            query = urlencode({"after": cursor})
            urls = [f"/queues/default?state={state}&{query}" for state in ("ready", "running", "scheduled", "dead")]
            urls += [f"/tasks?{query}", f"/tasks?q=h&{query}", f"/partitions?queue=default&turn={query[6:]}"]
            statuses = {url: visitor.get(url).status for url in urls}
            for action in ("retry", "cancel"):
                statuses[action] = visitor.post(f"/do/bulk/{action}", queue="default", until="1", after=cursor).status
            assert {url: status for url, status in statuses.items() if status >= 500} == {}, cursor


def test_direction_override_is_escaped_but_forms_keep_it():
    code = f"!a{OVERRIDE}b"
    with App("memory://") as app, opened(app) as visitor:
        handle = app.ref("h").using(partition=code).enqueue()
        confirmation = visitor.get(f"/confirm/skip_head?{urlencode({'queue': 'default', 'code': code})}")
        listing = visitor.get(f"/tasks?{urlencode({'partition': code, 'q': OVERRIDE})}")
        for page in (confirmation, listing):
            assert OVERRIDE not in page.body.decode()
            assert rb"!a\u202eb" in page.body
        escaped_filter = urlencode({"partition": r"!a\u202eb"})
        assert handle.id in visitor.get(f"/tasks?{escaped_filter}").body.decode()
        ((action, fields),) = forms(confirmation)
        assert visitor.post(action, **fields).status == 303


class Unconvertible:
    pass


def typed_invoice(order: str, copies: int = 1): ...


def invoice_with_foreign_type(order: Unconvertible | dict | list | set, copies=1): ...


@pytest.mark.parametrize(("function", "order"), [(typed_invoice, "7"), (invoice_with_foreign_type, 7)])
def test_enqueue_form_has_the_parameters_of_the_function_that_a_handler_calls(function, order):
    with App("memory://") as app, opened(app) as visitor:
        app.task(name="invoice")(lambda *args, **kwargs: None).names_from = function  # as for a Celery task
        assert b"arg_order" in visitor.get("/enqueue?handler=invoice").body
        assert visitor.post("/do/enqueue", handler="invoice").status == 400
        assert visitor.post("/do/enqueue", handler="invoice", arg_order="7", arg_copies="2").status == 303
        assert [task.kwargs for task in app.tasks()] == [{"order": order, "copies": 2}]


def test_dashboard_without_the_code_shows_only_arguments_whose_names_a_worker_has_published(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    with App(url) as app, App(url) as app_without_code, App(url) as older_app:
        create_user = app.task(name="create_user")(lambda name, password, *groups: None)
        older_app.task(name="create_user")(lambda password, name: None)
        handle = create_user.using(delay="1h").enqueue("kimberly", "correct-horse", "auditors")

        def shown_values():
            with opened(app_without_code) as visitor:
                paths = ("/tasks?handler=create_user", f"/tasks/{handle.id}", f"/tasks/{handle.id}/arguments")
                pages = [visitor.get(path) for path in paths]
            assert [page.status for page in pages] == [200] * 3
            values = ("kimberly", "correct-horse", "auditors")
            return [value for value in values if any(value.encode() in page.body for page in pages)]

        assert shown_values() == []
        with app.worker():
            assert shown_values() == ["kimberly", "auditors"]
            with older_app.worker():
                assert shown_values() == []
