"""``taskmq admin push``: deliver the tasks of a queue to a URL."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from taskmq._utils.durations import microseconds
from taskmq._utils.urls import origin_of, without_secrets
from taskmq.cli.credentials import days
from taskmq.cli.database import MISSING, check_migrated, database_option, opened
from taskmq.cli.errors import USAGE, CliError
from taskmq.cli.output import echo_fields, json_option
from taskmq.cli.terminal import echo

if TYPE_CHECKING:
    from sqlalchemy import Connection

    from taskmq.server.database.push_targets import Target
    from taskmq.server.database.queues import QueueRecord


@click.group()
def push() -> None:
    """Deliver the tasks of a queue to a URL. QUEUE_ID: as taskmq admin queue list shows it.

    The secret that the requests are signed with is printed when it is made, and never again.
    """


@push.command("set")
@database_option
@click.argument("queue_id")
@click.argument("url")
@click.option("--concurrency", metavar="N", type=click.IntRange(1, 100), default=10, show_default=True)
@click.option("--timeout", "longest", metavar="30s", default="30s", show_default=True, help="Of one request.")
@click.option("--push-host", metavar="HOST", multiple=True, envvar="TASKMQ_PUSH_HOSTS", help="As for taskmq server.")
@json_option
def set_target(
    database: str | None,
    queue_id: str,
    url: str,
    concurrency: int,
    longest: str,
    push_host: tuple[str, ...],
    as_json: bool,
) -> None:
    """Deliver a queue's tasks to this URL from now on. Also resumes a target that a 410 response has paused."""
    import asyncio  # not at the top: help needs no event loop

    timeout = microseconds("--timeout", longest, 1.0, 3600.0)
    with opened(database) as db:
        from taskmq.server.database import push_targets, tenants
        from taskmq.server.push.allowlist import Hosts, Refused

        check_migrated(db.url, whole=True)
        hosts = Hosts(push_host)
        try:
            asyncio.run(hosts.addresses(hosts.place(url)))
        except Refused as error:
            raise CliError(str(error), USAGE) from None
        settings = push_targets.PushSettings(url, concurrency, timeout // 1000)
        with db.write() as connection:
            queue = _queue(connection, queue_id)
            secret = push_targets.put(connection, queue, settings)
            detail = {"name": queue.name, "url": origin_of(url)}
            tenants.note(connection, queue.environment_id, "cli", "push.set", queue_id, detail)
    echo_fields(as_json, queue_id=queue_id, url=without_secrets(url), **({} if secret is None else {"secret": secret}))


def _queue(connection: Connection, queue_id: str) -> QueueRecord:
    from taskmq.server.database import queues as queue_rows

    queue = queue_rows.living(connection, queue_id)
    if queue is None:
        raise CliError(f"there is no queue {queue_id}: taskmq admin queue list shows their ids", MISSING)
    return queue


def _target(connection: Connection, queue_id: str) -> tuple[QueueRecord, Target]:
    from taskmq.server.database import push_targets

    queue, target = _queue(connection, queue_id), push_targets.find(connection, queue_id)
    if target is None:
        raise CliError(f"the tasks of the queue {queue.name} are delivered nowhere", MISSING)
    return queue, target


@push.command()
@database_option
@click.argument("queue_id")
@json_option
def show(database: str | None, queue_id: str, as_json: bool) -> None:
    """Show where a queue's tasks are delivered to, and what is wrong with that."""
    with opened(database) as db, db.read() as connection:
        _, target = _target(connection, queue_id)
    settings = target.settings
    shown = {"concurrency": str(settings.concurrency), "timeout_ms": str(settings.timeout_ms)}
    trouble = {} if target.trouble is None else {"trouble": target.trouble.error}
    echo_fields(as_json, queue_id=queue_id, url=without_secrets(settings.url), **shown, **trouble)


@push.command()
@database_option
@click.argument("queue_id")
@click.option(
    "--overlap", metavar="1d", default="1d", show_default=True, callback=days, help="For which the old one signs, too."
)
@json_option
def rotate(database: str | None, queue_id: str, overlap: int, as_json: bool) -> None:
    """Replace the secret; requests have two signatures until the overlap is over."""
    with opened(database) as db:
        from taskmq.server.database import push_targets, tenants

        with db.write() as connection:
            queue, target = _target(connection, queue_id)
            secret = push_targets.rotate(connection, target, overlap)
            tenants.note(connection, queue.environment_id, "cli", "push.rotate", queue_id, {"name": queue.name})
    echo_fields(as_json, queue_id=queue_id, secret=secret)


@push.command()
@database_option
@click.argument("queue_id")
def delete(database: str | None, queue_id: str) -> None:
    """Deliver a queue's tasks no more: they wait for workers."""
    with opened(database) as db:
        from taskmq.server.database import push_targets, tenants

        with db.write() as connection:
            queue, _ = _target(connection, queue_id)
            push_targets.remove(connection, queue_id)
            tenants.note(connection, queue.environment_id, "cli", "push.delete", queue_id, {"name": queue.name})
    echo(f"queue_id={queue_id} deleted=true")
