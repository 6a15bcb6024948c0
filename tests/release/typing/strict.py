"""The manual's idioms, which strict pyright must accept without annotations or casts."""

from functools import partial

from taskmq import App, Debounce, Limit, Partition, Retry, current
from taskmq.testing import Sandbox
from taskmq.web import Access, Dashboard

app = App("memory://")


def code_of(prefix: str, *, customer: int, **_: object) -> str:
    return f"{prefix}-{customer}"


@app.task(limit=lambda text, **_: Limit(f"length-{len(text)}", 2), key=lambda customer, text: f"{customer}:{text}")
def summarize(customer: int, text: str) -> str:
    return f"{current().attempt} {customer} {text}"


@app.task(partition=lambda customer: Partition(f"customer-{customer}"), retry=Retry(max_attempts=5))
async def notify(customer: int) -> None: ...


@app.task(ordered_by=partial(code_of, "account"), debounce=lambda customer, text, **_: Debounce(text, wait=customer))
def index(customer: int, text: str) -> None: ...


@app.batch(size=100, ordered_by=lambda entry: entry[0])
def record(entries: list[tuple[str, int]]) -> None: ...


@app.cron("0 3 * * *")
def clean_up() -> None: ...


summary: str = summarize.using(priority=9).enqueue(7, "text").result()
app.start(index.step(7, summarize.step(7, "text")))
app.schedule("nightly", notify.message(7), cron="0 3 * * *")
dashboard = Dashboard(app, access=lambda request: Access(request.native.user.username, act=True))
with Sandbox(app) as sandbox:
    sandbox.run("1h")
