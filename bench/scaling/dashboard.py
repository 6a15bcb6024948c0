"""Measure each dashboard page among a million waiting and a million finished tasks.

Also measure the share of the store's time that ten viewers use.

python -m bench.scaling.dashboard [STORE…] [TASKS]
"""

import time
from threading import Lock, Thread
from typing import Any

from bench.support.common import Median, duration, report, seconds
from bench.support.large_store import fill_up
from bench.support.stores import NAMES, each_store, new_url, settle_down
from taskmq import App
from taskmq._stores.base import Line
from taskmq.state import TaskState
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request

ROUNDS = 9
VIEWERS = 10
EVERY = 5.0
"""Seconds after which a page refreshes."""
LOOKING = 60.0
"""Long enough to include every periodic refresh."""


class Timed:
    """A store wrapper that records the time spent in its calls."""

    def __init__(self, store: Any) -> None:
        self._store = store
        self._lock = Lock()
        self.busy = self.longest = 0.0

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._store, name)
        if not callable(attribute):
            return attribute

        def timed(*args: Any, **kwargs: Any) -> Any:
            began = time.perf_counter()
            try:
                return attribute(*args, **kwargs)
            finally:
                elapsed = time.perf_counter() - began
                with self._lock:
                    self.busy, self.longest = self.busy + elapsed, max(self.longest, elapsed)

        return timed


def measure(store: str, tasks: int) -> None:
    """Fill the store, and request each page."""
    with App(new_url(store)) as app:
        fill_up(app.store, tasks)
        settle_down(store)
        timed: Any = Timed(app.store)
        app._store = timed
        dashboard = Dashboard(app, access=lambda request: Access("bench", act=True))

        def request_page(path: str, **query: str) -> None:
            response = dashboard.answer(Request(method="GET", path=path, query=query))
            assert response.status == 200, response.body

        dead = app.store.line(Line(queue="q", state=TaskState.FAILED, limit=1)).tasks[0].id
        waiting = app.store.line(Line(queue="q", state=TaskState.QUEUED, limit=1)).tasks[0].id
        pages: dict[str, tuple[str, dict[str, str]]] = {
            "overview": ("/", {}),
            "queue": ("/queues/q", {}),
            "its failed tasks": ("/queues/q", {"state": "failed"}),
            "a dead task": (f"/tasks/{dead}", {}),
            "a waiting task": (f"/tasks/{waiting}", {}),
            "partitions": ("/partitions", {"queue": "q"}),
            "failures": ("/failures", {}),
            "preview of a retry": ("/bulk/retry", {"queue": "q", "handler": "h"}),
            "schedules": ("/schedules", {}),
            "workflows": ("/workflows", {}),
            "workers": ("/workers", {}),
        }
        for row, (path, query) in pages.items():
            request_page(path, **query)
            times = [seconds(lambda path=path, query=query: request_page(path, **query)) for _ in range(ROUNDS)]  # type: ignore[misc]
            report(row, NAMES[store], Median(times), duration)
        viewed_pages = [pages[name] for name in ("overview", "queue", "failures", "partitions", "a waiting task")]
        began, timed.busy = time.perf_counter(), 0.0
        threads = [
            Thread(
                target=_view,
                args=(request_page, *viewed_pages[number % len(viewed_pages)], began, EVERY * number / VIEWERS),
            )
            for number in range(VIEWERS)
        ]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        share = timed.busy / (time.perf_counter() - began)
        report("the store's time for ten viewers", NAMES[store], Median([share]), lambda part: f"{part:.1%}")
        dashboard.close()


def _view(request_page: Any, path: str, query: dict[str, str], began: float, start_delay: float) -> None:
    """Simulate a viewer who arrives some seconds after the first one, and whose page refreshes."""
    time.sleep(start_delay)
    while time.perf_counter() < began + LOOKING:
        request_page(path, **query)
        time.sleep(EVERY)


if __name__ == "__main__":
    each_store(measure, 1_000_000)
