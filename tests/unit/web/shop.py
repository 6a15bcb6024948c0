"""A sample shop with data for every dashboard page, and a client that browses it."""

import html
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from urllib.parse import parse_qsl, unquote, urlsplit

from taskmq import App, QueueConfig, Retry
from taskmq._stores.base import Claim, Settle, Settlement, Totals, WorkerInfo
from taskmq.outcome import Ack, Dead, Outcome
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request, Response

EVIL = '<script>alert("x")</script> \u202etxt.exe'
"""Users' text that wants to be more than text."""
OWN = {"sec-fetch-site": "same-origin"}


def make_app(url: str = "memory://") -> App:
    """An app with a paused queue, one that stops at dead tasks, and a schedule."""
    queues = {
        "imports": QueueConfig(paused=True),
        "orders": QueueConfig(on_dead="hold"),
        "mail": QueueConfig(max_running=40, weight=3),
    }
    app = App(url=url, queues=queues)
    app.every("5m", name="sync-stock")(sync)
    return app


def sync() -> None:
    """A schedule's task."""


def fill(app: App, dead: int = 3) -> None:
    """Tasks in every state."""
    app.store.configure_queues(app.config.queues)
    mail = app.ref("shop.send", queue="mail", retry=Retry(max_attempts=1))
    app.enqueue_many([mail.message(f"user{number}", password="hunter2") for number in range(dead)])
    end(app, "mail", Dead("failed", f"TimeoutError: no answer from 10.0.0.{dead} {EVIL}"), dead)
    app.enqueue_many([mail.message(EVIL) for _ in range(4)])
    end(app, "mail", Ack(b'{"sent":true,"token":"abc"}'), 1)
    app.store.claim(Claim(queues=["mail"], limit=1, worker="w1"))
    mail.using(delay=3600).enqueue("later")
    order = app.ref("shop.ship", queue="orders").using(ordered_by=f"acct-{EVIL[:8]}", priority=7)
    app.enqueue_many([order.message(number) for number in range(3)])
    end(app, "orders", Dead("failed", "AddressRejected"), 1)
    app.ref("shop.stock", queue="imports").enqueue()
    app.schedule("sync-stock").info()
    totals = {"mail": Totals(succeeded=1, failed=2, waits={0: [3] + [0] * 10})}
    app.store.heartbeat(worker(totals=totals), 600_000_000)


def worker(**fields: object) -> WorkerInfo:
    """A live one with four slots."""
    row = {"id": "w1", "host": "jobs-1", "pid": 1, "queues": ["*"], "pool": "threads", "concurrency": 4}
    return WorkerInfo(**{**row, "version": "1", "started_at": 0, "running": 1, **fields})  # type: ignore[arg-type]


def end(app: App, queue: str, outcome: Outcome, count: int) -> None:
    """Claim some tasks, and end them so."""
    deliveries = app.store.claim(Claim(queues=[queue], limit=count, worker="w1")).deliveries
    assert len(deliveries) == count
    app.store.settle(Settle(items=[Settlement(delivery, outcome, 1000) for delivery in deliveries]))


class Visitor:
    """A text-only HTTP client for the dashboard."""

    def __init__(self, respond: Callable[[Request], Response]) -> None:
        self._answer = respond

    def get(self, url: str, **headers: str) -> Response:
        """A page."""
        parts = urlsplit(url)
        query = dict(parse_qsl(parts.query, keep_blank_values=True))
        return self._answer(Request(method="GET", path=unquote(parts.path), query=query, headers=headers))

    def post(self, url: str, headers: dict[str, str] = OWN, **form: str) -> Response:
        """A form."""
        path, _, query = url.partition("?")
        return self._answer(Request(method="POST", path=path, query=dict(parse_qsl(query)), form=form, headers=headers))

    def follow(self, response: Response) -> Response:
        """Where an answer leads."""
        assert response.status == 303, text(response)
        return self.get(response.headers["location"])


def finish(visitor: Visitor, response: Response) -> Response:
    """Follow a bulk action through its batches, as the page's script does."""
    page = visitor.follow(response)
    while b"data-again" in page.body:
        ((action, fields),) = forms(page)
        page = visitor.follow(visitor.post(action, **fields))
    return page


def text(response: Response) -> str:
    """What a page says, without its marks."""
    return re.sub(r"\s+", " ", html.unescape(re.sub(r"<[^>]+>", " ", response.body.decode()))).strip()


def links(response: Response) -> list[str]:
    """Where a page leads to."""
    return [html.unescape(link).partition("#")[0] for link in re.findall(r'href="([^"]+)"', response.body.decode())]


def forms(response: Response) -> list[tuple[str, dict[str, str]]]:
    """The forms of a page that change something: where they go, and what is in them."""
    page_forms = []
    for action, inside in re.findall(
        r'<form[^>]* method="post" action="([^"]+)"[^>]*>(.*?)</form>', response.body.decode(), re.DOTALL
    ):
        fields = re.findall(r'<input[^>]*name="([^"]+)"[^>]*?value="([^"]*)"', inside)
        page_forms.append((html.unescape(action), {name: html.unescape(value) for name, value in fields}))
    return page_forms


@contextmanager
def opened(app: App, act: bool = True, **options: object) -> Iterator[Visitor]:
    """A dashboard over the app, and a visitor."""
    dashboard = Dashboard(app, access=lambda request: Access("kim", act=act), **options)  # type: ignore[arg-type]
    try:
        yield Visitor(dashboard.answer)
    finally:
        dashboard.close()
