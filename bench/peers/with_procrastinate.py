"""procrastinate, for PostgreSQL: coroutines; a hundred are deferred in one statement, as its documentation says."""

# mypy: ignore-errors

from peer import URL, coroutines, mark
from procrastinate import App, PsycopgConnector

app = App(connector=PsycopgConnector(conninfo=URL))


@app.task(name="noop")
async def noop(value):
    mark(value)


async def start():
    await app.open_async()
    await app.schema_manager.apply_schema_async()


async def hundred(values):
    await noop.batch_defer_async(*({"value": value} for value in values))


def publish():
    coroutines(lambda value: noop.defer_async(value=value), start, hundred)
