"""taskmq-py, another project that is imported by our name."""

# mypy: ignore-errors
from __future__ import annotations

from peer import FLUSHED, URL, mark, threads

from taskmq import App, Config

app = App(Config(transport=URL))


@app.task(name="noop")
def noop(value):
    mark(value)


def publish():
    if FLUSHED:  # it has no setting for that
        app.transport._conn.execute("PRAGMA synchronous=FULL")
    threads(noop.delay)
