"""Schedules for type checkers: as the manual has them, and wrong uses that both must refuse; never run."""

from datetime import UTC, datetime, timedelta
from typing import assert_type

from taskmq import App, Handle, current
from taskmq.client import Client
from taskmq.schedules import Schedule

app = App("memory://")


@app.cron("0 3 * * *", tz="Europe/Warsaw")
@app.task(queue="reports", priority=3)
def nightly() -> int:
    assert_type(current().tick, datetime | None)
    return 1


@app.every("5m", overlap="queue")
def poll() -> None: ...


@app.every(timedelta(minutes=5), misfire="all", jitter=30, grace="1m", name="other")
async def apoll() -> None: ...


@app.cron("0 6 * * *", args=("de",), name="open-de")
@app.task
def open_shop(country: str) -> None: ...


# A handler with a schedule is a task like any other.
assert_type(nightly.enqueue(), Handle[int])
assert_type(nightly(), int)
poll.enqueue(3)  # type: ignore[call-arg]

# A message and one trigger make a schedule, a name alone finds it.
moment = datetime(2030, 1, 1, tzinfo=UTC)
app.schedule("open-pl", open_shop.message("pl"), at=moment)
app.schedule("open-pl", open_shop.message("pl"), cron="0 6 * * *", tz="Europe/Warsaw", misfire="skip")
job = app.schedule("shop.nightly")
assert_type(job, Schedule)
job.pause()
job.resume()
job.run(at=moment)
assert_type(job.next(3), list[datetime])

# What is wrong is refused before it runs.
app.schedule("open-pl", open_shop.message("pl"))  # type: ignore[call-overload]
app.schedule("open-pl", open_shop.message(3), every="5m")  # type: ignore[arg-type]
app.schedule("open-pl", open_shop.message("pl"), every="5m", at=moment)  # type: ignore[call-overload]
app.schedule("open-pl", open_shop.message("pl"), every="5m", overlap="wait")  # type: ignore[call-overload]
app.every("5m", misfire="never")  # type: ignore[arg-type]
app.every("5m", overlop="skip")  # type: ignore[call-arg]
app.cron(3)  # type: ignore[arg-type]
job.run(at="yesterday")  # type: ignore[arg-type]

with Client() as api:
    assert_type(api.next_firings("0" * 32), list[datetime])
