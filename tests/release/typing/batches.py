"""Batch handlers and debouncing, as type checkers see them. Each ``type: ignore`` marks a mistake that they report."""

from typing import assert_type

from taskmq import App, Debounce, Handle

app = App("memory://")


@app.batch(size=500, wait="1s", queue="search")
def index(documents: list[int]) -> None: ...


@app.batch(size=10)
def lengths(strings: list[str]) -> list[int]:
    return [len(word) for word in strings]


@app.batch(size=10)
def parse(strings: list[str]) -> list[float | ValueError]:
    return [ValueError(word) for word in strings]


@app.batch(size=10)
async def fetch(urls: list[str]) -> list[bytes | BaseException]:
    return [url.encode() for url in urls]


@app.batch(size=10)
async def notify(users: list[int]) -> None: ...


@app.task(debounce=lambda user: Debounce(user, wait="5s", max_wait=60))
def reindex(user: int) -> str:
    return str(user)


async def use() -> None:
    assert_type(index.enqueue(7), Handle[None])
    assert_type(lengths.using(priority=3).enqueue("a").result(), int)
    assert_type(parse.enqueue("1.5").result(), float)
    assert_type(fetch.enqueue("a").result(), bytes)
    assert_type(await notify.aenqueue(1), Handle[None])
    assert_type(reindex.using(debounce=Debounce("k", 5)).enqueue(1), Handle[str])
    reindex.using(key="k", key_until="started").enqueue(1)
    index([1, 2])
    await notify([1])

    index.enqueue("7")  # type: ignore[arg-type]
    index.enqueue([7])  # type: ignore[arg-type]
    index(7)  # type: ignore[arg-type]
    reindex.using(debounce="5s")  # type: ignore[arg-type]
