"""Dashboard pages when the store hangs."""

import threading
from typing import Any

import pytest

from taskmq import Limit
from taskmq.web import Access, Dashboard
from tests.unit.web.shop import Visitor, fill, make_app, text


@pytest.mark.parametrize(
    ("operation", "path", "status", "expected_text"),
    [
        ("stats", "/workers", 503, "Showing data from"),
        ("line", "/queues/mail", 200, "Pause queue"),
        ("line", "/failures", 503, "The store is not responding"),
        ("limits", "/tasks/{}", 200, "What it waits for could not be read"),
    ],
)
def test_a_page_does_not_wait_forever(
    operation: str, path: str, status: int, expected_text: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A page gives up on a frozen call and shows what it has, does not repeat the call, and recovers with the store."""
    thawed, callers = threading.Event(), []
    with make_app() as app:
        fill(app)
        path = path.format(app.ref("shop.send", queue="mail").using(limit=Limit("smtp", 1)).enqueue().id)
        dashboard = Dashboard(app, access=lambda request: Access("kim", act=True))
        visitor, real = Visitor(dashboard.answer), getattr(app.store, operation)
        visitor.get("/")
        dashboard.close()  # only pages call the store from here on

        def frozen(*args: Any) -> Any:
            callers.append(threading.current_thread())
            thawed.wait(30)
            return real(*args)

        with monkeypatch.context() as patch:
            patch.setattr("taskmq.web.timeouts.CALL_TIMEOUT", 0.5)
            patch.setattr(app.store, operation, frozen)
            dashboard._snapshots.forget()
            if path == "/failures":  # the overview has filled this cache
                dashboard._groups.forget()
            page, repeated = visitor.get(path), visitor.get(path)
        thawed.set()
        (caller,) = callers
        caller.join(30)
        assert (page.status, repeated.status) == (status, status)
        assert expected_text in text(page)
        assert "took more than 0.5 s" in text(page)
        dashboard._groups.forget()
        assert "call (" not in text(visitor.get(path))
