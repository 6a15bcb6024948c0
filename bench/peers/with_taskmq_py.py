"""taskmq-py, an unrelated project that is also imported as ``taskmq``."""

# mypy: ignore-errors

from peer import FLUSHED, URL, mark, threads

from taskmq import App, Config

app = App(Config(transport=URL, events="null"))  # by default, events go to the output that has the figures


@app.task(name="noop")
def noop(value):
    mark(value)


def publish():
    if FLUSHED:  # the library has no setting for this
        app.transport._conn.execute("PRAGMA synchronous=FULL")
    threads(noop.delay)
