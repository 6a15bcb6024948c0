"""``taskmq task``: list, show, cancel and retry tasks."""

from __future__ import annotations

from itertools import islice

import click

from taskmq._workflows.runtime import cancel_tasks
from taskmq.cli.completion import complete_handlers, complete_queues
from taskmq.cli.formatters import (
    cancel_outcome,
    check_ids,
    echo_outcomes,
    echo_task,
    echo_tasks,
    replay_outcomes,
    task_json,
)
from taskmq.cli.output import echo_json, json_option
from taskmq.cli.partition import intended_code
from taskmq.cli.target import Target, opened_store, target_options
from taskmq.control import task_query
from taskmq.handle import find_task
from taskmq.state import TaskState


@click.group("task")
def command() -> None:
    """List, show, cancel and retry tasks."""


@command.command("list")
@target_options
@click.option("--queue", metavar="NAME", shell_complete=complete_queues, help="Filter by queue.")
@click.option(
    "--state",
    "states",
    multiple=True,
    type=click.Choice(TaskState, case_sensitive=False),
    help="Filter by state; dead letters are failed. Repeatable.",
)
@click.option("--handler", metavar="NAME", shell_complete=complete_handlers, help="Filter by handler.")
@click.option("--partition", metavar="CODE", help='Filter by partition. An ordered partition starts with "!".')
@click.option("--tag", metavar="TAG", help="Filter by tag.")
@click.option(
    "--limit", metavar="N", type=click.IntRange(min=1), default=50, show_default=True, help="Show at most N tasks."
)
@json_option
def list_tasks(
    target: Target,
    queue: str | None,
    states: tuple[TaskState, ...],
    handler: str | None,
    partition: str | None,
    tag: str | None,
    limit: int,
    as_json: bool,
) -> None:
    """List the tasks that match all filters, newest first."""
    with opened_store(target) as store:
        if partition is not None:
            partition = intended_code(store, [queue] if queue else store.queue_names(), partition)
        found = task_query(store, queue=queue, state=states, handler=handler, partition=partition, tag=tag)
        echo_tasks(islice(found, limit), as_json)


@command.command("show")
@target_options
@click.argument("task_id", metavar="ID")
@json_option
def show(target: Target, task_id: str, as_json: bool) -> None:
    """Show a task's times, arguments, result and attempts."""
    with opened_store(target) as store:
        task = find_task(store, task_id)
    if as_json:
        echo_json(task_json(task))
    else:
        echo_task(task)


@command.command("cancel")
@target_options
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True, callback=check_ids)
@json_option
def cancel(target: Target, task_ids: tuple[str, ...], as_json: bool) -> int:
    """Cancel tasks.

    Waiting tasks are cancelled immediately, and running tasks are asked to stop.
    """
    with opened_store(target) as store:
        states = cancel_tasks(store, task_ids)
    return echo_outcomes(map(cancel_outcome, task_ids, states), as_json)


@command.command("retry")
@target_options
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True, callback=check_ids)
@json_option
def retry(target: Target, task_ids: tuple[str, ...], as_json: bool) -> int:
    """Enqueue failed tasks again with a new retry budget."""
    with opened_store(target) as store:
        return echo_outcomes(replay_outcomes(store, task_ids, None), as_json)
