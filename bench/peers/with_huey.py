"""Huey, on Redis or SQLite."""

# mypy: ignore-errors

from huey import RedisHuey, SqliteHuey
from peer import FLUSHED, URL, mark, threads

if "sqlite" in URL:
    huey = SqliteHuey("peer", filename=URL.removeprefix("sqlite:///"), fsync=FLUSHED)
else:
    huey = RedisHuey("peer", url=URL)


@huey.task()
def noop(value):
    mark(value)


def publish():
    threads(noop)
