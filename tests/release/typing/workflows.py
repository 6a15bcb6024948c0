"""Workflows for type checkers: this file is checked by mypy and pyright, never run.

It has the examples of the manual. Each ``type: ignore`` is a wrong wiring that both must refuse: they report the ones
that are not needed.
"""

from typing import assert_type

from taskmq import App, Handle, ended, failed

app = App("memory://")


@app.task
def fetch(order: int) -> dict[str, int]:
    return {"order": order}


@app.task
def charge(order: dict[str, int]) -> str:
    return "receipt"


@app.task
def pack(order: dict[str, int], gift: bool = False) -> int:
    return 1


@app.task
def ship(receipt: str, parcel: int) -> None: ...


@app.task
def refund(order: int) -> None: ...


@app.task
async def resize(photo: str) -> int:
    return len(photo)


@app.task
def add_up(sizes: list[int]) -> int:
    return sum(sizes)


@app.task
def report() -> None: ...


@app.task
def thumbnails(album: str) -> list[int]:
    return [resize.step(photo) for photo in album.split()]


# A chain: a step stands for its result.
receipt = charge.step(fetch.step(7))
text = app.start(receipt).result(timeout="1m")
assert_type(text, str)

# A group with a callback.
pages = [resize.step(photo) for photo in ("a", "b")]
total = add_up.step(pages)
assert_type(app.start(total), Handle[int])

# A diamond.
order = fetch.step(7)
shipment = ship.step(charge.step(order), pack.step(order, gift=True))
app.start(shipment, key="order-7")

# As many steps as the data has.
app.start(add_up.step(thumbnails.step("rome")))
assert_type(thumbnails.enqueue("rome").result(), list[int])

# If it fails; when all have ended, however.
sent = ship.step("receipt", 7)
app.start(sent, refund.using(after=failed(sent)).step(7))
app.start(report.using(after=ended(*pages)).step())

# Several values together, and waiting, inspecting, cancelling and retrying.
assert_type(app.start((receipt, total)).result(), tuple[str, int])
run = app.start(total)
names = [(step.handler, step.state, step.result) for step in run.steps()]
run.cancel()
run.retry()

# Ten wrong wirings.
charge.step(7)  # type: ignore[arg-type]
add_up.step(fetch.step(7))  # type: ignore[arg-type]
charge.step(fetch.step("7"))  # type: ignore[arg-type]
pack.step(fetch.step(7), gift="yes")  # type: ignore[arg-type]
ship.step(pack.step(order), charge.step(order))  # type: ignore[arg-type]
add_up.step([charge.step(order)])  # type: ignore[list-item]
ship.step(receipt)  # type: ignore[call-arg]
add_up.step(thumbnails.step(order))  # type: ignore[arg-type]
app.start(add_up.step([1])).result().upper()  # type: ignore[attr-defined]
app.start(total, priority="high")  # type: ignore[arg-type]
