"""``taskmq move``: the waiting tasks of one store, to another one."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import closing

import click

from taskmq.cli.exits import FAILED, INTERRUPTED, OK, CliError, explain
from taskmq.cli.moving import Left, Move, waiting
from taskmq.cli.output import echo_json, echo_table, json_option, progress
from taskmq.errors import ConfigError, TaskMQError
from taskmq.plural import counted
from taskmq.transport.base import QueueStats
from taskmq.transport.moving import MovingStore, moving
from taskmq.transport.registry import open_store
from taskmq.urls import sqlite_file

_STAYS = {
    "running": "that run: they end there; repeat this then, for those that are retried",
    "behind": "in partitions that stand still, for a running task, a delay or a dead task: repeat this later",
    "steps": "of workflows: they end there, once `taskmq queue resume` lets their queues go on",
    "dead": "that are dead: `taskmq dead replay` there makes them wait; then repeat this",
}
"""What is said of each field of ``Left``."""


@click.command("move")
@click.option("--from", "source", metavar="URL", required=True, help="The store that the tasks leave.")
@click.option("--to", "target", metavar="URL", required=True, help="The store that they come to.")
@click.option("--queue", "queues", metavar="NAME", multiple=True, help="Only this queue; may be given again. [all]")
@click.option("--namespace", metavar="NAME", default="default", help="The namespace in both stores. [default]")
@click.option("--dry-run", is_flag=True, help="Check both stores and count the tasks; change nothing.")
@json_option
def command(source: str, target: str, queues: tuple[str, ...], namespace: str, dry_run: bool, as_json: bool) -> int:
    """Move the waiting tasks of one store to another.

    \b
    They keep their ids, order, priorities, partitions, due times, attempts, limits and idempotency keys. Schedules
    move, too, and the settings of queues that are new there.
      What runs stays and ends where it is, and so do workflows, ended tasks and dead letters.
      The queues are paused in both stores. At the end they go on at the new one; at the old one they stay paused.
      It can be interrupted at any moment: the same command goes on from there. Until then leave the queues paused.

    Exit code 1: something runs there, waits behind it, or belongs to a workflow. Dead letters do not count.
    """  # noqa: D301 - click reads the \b, which keeps the lines as they are
    _refuse_new_file(source)
    with closing(_opened(source, namespace)) as old, closing(_opened(target, namespace)) as new:
        move = Move(old, new, queues)
        found = move.look()
        if dry_run:
            _show(found, as_json)
            return OK
        try:
            with progress("moving", sum(map(waiting, found))) as advance:
                left = move.run(advance)
        except KeyboardInterrupt as interrupt:
            raise CliError(f"interrupted; {_so_far(move)}", INTERRUPTED) from interrupt
        except TaskMQError as error:
            told = explain(error)
            raise CliError(f"{told.message}; {_so_far(move)}", told.exit_code) from error
    return _tell(move, left, as_json)


def _refuse_new_file(url: str) -> None:
    file = sqlite_file(url)
    if file is not None and not file.exists():
        raise ConfigError(f"there is no store to move from: no file {file}")


def _opened(url: str, namespace: str) -> MovingStore:
    return moving(open_store(url, namespace=namespace))


def _so_far(move: Move) -> str:
    return (
        f"{counted(move.moved, 'task has', 'tasks have')} moved, and the same command goes on from there; "
        "leave the queues paused till then"
    )


def _show(found: Sequence[QueueStats], as_json: bool) -> None:
    rows = [{"queue": stats.name, "waiting": waiting(stats), "running": stats.running} for stats in found]
    if as_json:
        for row in rows:
            echo_json(row)
    else:
        echo_table(
            ["queue", "waiting", "running"], [list(map(str, row.values())) for row in rows], ("waiting", "running")
        )


def _tell(move: Move, left: Left, as_json: bool) -> int:
    """Say what was done, and of what stays why, and how it goes on; the exit code."""
    if as_json:
        echo_json({"moved": move.moved, "schedules": move.schedules, **left._asdict()})
    else:
        click.echo(f"moved {move.moved:,}, schedules {move.schedules:,}")
        for name, count in left._asdict().items():
            if count:
                click.echo(f"taskmq: the old store keeps {count:,} {_STAYS[name]}", err=True)
    return FAILED if any(left[:-1]) else OK
