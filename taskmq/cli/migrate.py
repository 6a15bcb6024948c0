"""``taskmq migrate``: bring a SQL database to the schema of this program, or back.

One schema for workers and server: the store's tables, and the few that only a server uses.
"""

from __future__ import annotations

import os
from typing import Any

import click

from taskmq._config.sources import find, named
from taskmq.cli.database import database_or_url_option, database_url, protocol_exits
from taskmq.cli.output import echo_json, json_option
from taskmq.cli.terminal import echo
from taskmq.transport.registry import open_broker_migrator

namespace_option = click.option("--namespace", metavar="NAME", help="On RabbitMQ: the namespace to migrate. [default]")


@click.group("migrate")
def command() -> None:
    """Bring a SQL database to the schema of this program, or back.

    Workers on SQLite and Redis need none of it: what they need they make when they are opened. A PostgreSQL, MySQL or
    MariaDB database does, and so does the file of a server.

    On RabbitMQ, "up" rebuilds the queues that an earlier release created.
    """


@command.command()
@database_or_url_option
@click.option("--to", metavar="N", type=click.IntRange(0), help="Up to this step. [the latest]")
@namespace_option
@json_option
def up(database: str | None, to: int | None, namespace: str | None, as_json: bool) -> None:
    """Apply what is missing."""
    with protocol_exits():
        if broker := _broker(database, namespace):
            if to is not None:
                raise click.UsageError("--to is not available on RabbitMQ: leave it out")
            _say(as_json, applied=len(broker.up()), current=f"{broker.status().found:06d}")
            return
        from taskmq.server.database import migrations

        url = database_url(database)
        applied = migrations.up(url, to)
        current = migrations.status(url).current
    _say(as_json, applied=applied, current=f"{current:06d}")


@command.command()
@database_or_url_option
@namespace_option
@json_option
def status(database: str | None, namespace: str | None, as_json: bool) -> int:
    """Say where the database is; exit code 1 if steps are missing."""
    with protocol_exits():
        if broker := _broker(database, namespace):
            layout = broker.status()
            _say(as_json, current=f"{layout.found:06d}", latest=f"{layout.needed:06d}", pending=len(layout.steps))
            return int(bool(layout.steps))
        from taskmq.server.database import migrations

        found = migrations.status(database_url(database))
    _say(as_json, current=f"{found.current:06d}", latest=f"{migrations.LATEST:06d}", pending=found.pending)
    return int(found.pending > 0)


@command.command()
@database_or_url_option
@click.option("--to", metavar="N", type=click.IntRange(0), required=True, help="Undo all steps above this one.")
@click.option("--yes", is_flag=True, help="Yes, with all that is in their tables.")
@json_option
def down(database: str | None, to: int, yes: bool, as_json: bool) -> None:
    """Undo steps, with all that is in their tables."""
    if not yes:
        raise click.UsageError("this deletes what is in the tables; say --yes")
    with protocol_exits():
        from taskmq.server.database import migrations

        url = database_url(database)
        undone = migrations.down(url, to)
        current = migrations.status(url).current
    _say(as_json, undone=undone, current=f"{current:06d}")


@command.command()
@database_or_url_option
@click.option("--to", metavar="N", type=click.IntRange(0), help="Up to this step. [the latest]")
def sql(database: str | None, to: int | None) -> None:
    """Print the statements for a new database; without --database for SQLite."""
    with protocol_exits():
        from taskmq.server.database import migrations

        for statement in migrations.statements(database or "sqlite:///new.db", to):
            echo(f"{statement};", multiline=True)


def _broker(url: str | None, namespace: str | None) -> Any:
    """Return the migrator of the RabbitMQ namespace that the options or settings name, or None for another store."""
    url = url or os.environ.get("TASKMQ_DATABASE_URL") or named("url")
    return open_broker_migrator(url, namespace or find("namespace")) if url else None


def _say(as_json: bool, **values: int | str) -> None:
    if as_json:
        echo_json(values)
    else:
        echo(" ".join(f"{name}={value}" for name, value in values.items()))
