"""Measure the Tasks page and the text search among a million finished tasks, a tenth of which have a tag.

python -m bench.scaling.search [STORE…] [TASKS]
"""

from functools import partial

from bench.support.common import Median, duration, report, seconds
from bench.support.stores import NAMES, each_store, new_url, redis_of, settle_down
from taskmq import App
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq.outcome import Ack
from taskmq.web import Access, Dashboard
from taskmq.web.http import Request

ROUNDS, BATCH = 5, 1000
FILTERS = {
    "no filter": {},
    "succeeded tasks": {"state": "succeeded"},
    "a state that no task has": {"state": "expired"},
    "a handler that no task has": {"handler": "other"},
    "text that no task has": {"q": "no such text"},
    "text that every task has": {"q": "example.com"},
    "the tag of the oldest task": {"tag": "customer-0"},
}


def fill(app: App, tasks: int) -> None:
    """Enqueue and finish tasks."""
    send = app.ref("send")
    for start in range(0, tasks, BATCH):
        app.enqueue_many(
            (send if number % 10 else send.using(tags=[f"customer-{number}"])).message(f"u{number}@example.com", number)
            for number in range(start, start + BATCH)
        )
        while deliveries := app.store.claim(
            Claim(queues=["default"], limit=BATCH, worker="bench", runs=False)
        ).deliveries:
            app.store.settle(Settle(items=[Settlement(delivery, Ack(), 0) for delivery in deliveries]))


def clear_slow_log() -> None:
    """Make Redis log every command that takes at least 0.1 ms from now on."""
    server = redis_of().raw
    server.command("CONFIG", "SET", "slowlog-log-slower-than", 100)
    server.command("CONFIG", "SET", "slowlog-max-len", 100_000)
    server.command("SLOWLOG", "RESET")


def longest_command() -> float:
    """Return the seconds for which the slowest logged command blocked Redis."""
    return float(max((entry[2] for entry in redis_of().raw.command("SLOWLOG", "GET", 100_000)), default=0) / 1e6)


def measure(store: str, tasks: int) -> None:
    """Report the time of each filter's first page, and of complete searches."""
    with App(new_url(store)) as app:
        fill(app, tasks)
        settle_down(store)
        dashboard = Dashboard(app, access=lambda request: Access("bench", act=True))

        def show(query: dict[str, str]) -> None:
            response = dashboard.answer(Request(method="GET", path="/tasks", query=query))
            assert response.status == 200, response.body

        show({})
        if is_redis := store.startswith("redis"):
            clear_slow_log()
        for name, query in FILTERS.items():
            times = [seconds(partial(show, query)) for _ in range(ROUNDS)]
            report(f"first page, {name}", NAMES[store], Median(times), duration)
        dashboard.close()
        by_tag = [seconds(lambda: list(app.tasks(tag="customer-0"))) for _ in range(3)]
        report("complete search by tag", NAMES[store], Median(by_tag), duration)
        by_text = [tasks / seconds(lambda: list(app.tasks(search="u0@example"))) for _ in range(3)]
        report("complete text search", NAMES[store], Median(by_text))
        if is_redis:
            report("longest command of all searches", NAMES[store], Median([longest_command()]), duration)


if __name__ == "__main__":
    each_store(measure, 1_000_000)
