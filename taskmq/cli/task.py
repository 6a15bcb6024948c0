"""``taskmq task``: list, show, cancel, retry and run tasks, and send them messages."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from itertools import islice

import click

from taskmq._handlers import messages
from taskmq._search import full_id
from taskmq._utils.durations import TEN_YEARS, seconds
from taskmq._workflows.runtime import cancel_tasks
from taskmq.cli.checkpoints import parse_value, show_task, start_over_option
from taskmq.cli.completion import complete_handlers, complete_queues
from taskmq.cli.errors import OK
from taskmq.cli.formatters import (
    cancel_outcome,
    check_ids,
    echo_matches,
    echo_outcomes,
    echo_tasks,
    full_ids,
    replay_outcomes,
    run_now_outcomes,
)
from taskmq.cli.output import RowLimit, json_option
from taskmq.cli.partition import intended_code
from taskmq.cli.target import Target, opened_app, opened_store, target_options
from taskmq.handle import find_task
from taskmq.state import TaskState
from taskmq.transport.queue_config import queue_names


@click.group("task")
def command() -> None:
    """List, show, cancel, retry, run and send messages to tasks.

    An ID may be shortened to six or more of its digits, if only one task has them. Use its last digits, because ids
    begin with a timestamp.
    """


def _time(ctx: click.Context, param: click.Parameter, text: str | None) -> datetime | None:
    """Parse a duration before now, or an ISO 8601 time, which is in UTC unless it has an offset."""
    if text is None:
        return None
    if "-" not in text:
        return datetime.now(UTC) - timedelta(seconds=seconds(f"--{param.name}", text, 0.0, TEN_YEARS))
    try:
        parsed = datetime.fromisoformat(text)
    except ValueError:
        raise click.BadParameter("expected a duration such as 2h, or a time such as 2026-03-04T09:30") from None
    return parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)


@command.command("list")
@target_options
@click.option("--queue", metavar="NAME", shell_complete=complete_queues, help="Filter by queue.")
@click.option(
    "--state",
    "states",
    multiple=True,
    type=click.Choice(TaskState, case_sensitive=False),
    help="Filter by state. Repeatable.",
)
@click.option("--handler", metavar="NAME", shell_complete=complete_handlers, help="Filter by handler.")
@click.option("--partition", metavar="CODE", help='Filter by partition. An ordered partition starts with "!".')
@click.option("--tag", metavar="TAG", help="Filter by tag.")
@click.option("--search", metavar="TEXT", help="Filter by literal text in arguments, errors or tags, or part of an id.")
@click.option("--since", metavar="TIME", callback=_time, help="Enqueued since: a duration ago (2h), or an ISO time.")
@click.option("--until", metavar="TIME", callback=_time, help="Enqueued before this time, in the same form.")
@click.option("--limit", metavar="N", type=RowLimit(), default=50, show_default=True, help="Show at most N tasks.")
@json_option
def list_tasks(
    target: Target,
    queue: str | None,
    states: tuple[TaskState, ...],
    handler: str | None,
    partition: str | None,
    tag: str | None,
    search: str | None,
    since: datetime | None,
    until: datetime | None,
    limit: int,
    as_json: bool,
) -> None:
    """List the tasks that match all filters, newest first."""
    with opened_app(target) as app:
        if partition is not None:
            partition = intended_code(app.store, [queue] if queue else queue_names(app.store), partition)
        tasks = app.tasks(
            queue=queue,
            state=states,
            handler=handler,
            partition=partition,
            tag=tag,
            search=search,
            since=since,
            until=until,
        )
        if search is None or as_json:
            echo_tasks(islice(tasks, limit), as_json, app.store)
        else:
            echo_matches(islice(tasks, limit), app.handlers)


@command.command("show")
@target_options
@click.argument("task_id", metavar="ID")
@json_option
def show(target: Target, task_id: str, as_json: bool) -> None:
    """Show a task's times, arguments, result, attempts, checkpoints and log."""
    with opened_store(target) as store:
        task = find_task(store, full_id(store, task_id))
        show_task(store, task, as_json)


@command.command("send")
@target_options
@click.argument("task_id", metavar="ID")
@click.argument("name")
@click.argument("value", default="null")
@json_option
def send(target: Target, task_id: str, name: str, value: str, as_json: bool) -> int:
    """Send a message to a task that receives it by NAME.

    VALUE is JSON, such as true, 42, '"text"' or '{"by": "ada"}'. The default is null.
    """
    parsed = parse_value(value)
    with opened_store(target) as store:
        task_id = full_id(store, task_id)
        is_new = messages.send(store, task_id, messages.Outgoing.message(name, parsed))
    return echo_outcomes([(task_id, OK, f"{'was sent' if is_new else 'already has'} message {name!r}")], as_json)


@command.command("post")
@target_options
@click.argument("task_id", metavar="ID")
@click.argument("topic")
@click.argument("value", default="null")
@click.option("--key", metavar="KEY", help="Post only once for this key, so that the command is safe to repeat.")
@json_option
def post(target: Target, task_id: str, topic: str, value: str, key: str | None, as_json: bool) -> int:
    """Append a message to a task's TOPIC.

    VALUE is JSON, as for send.
    """
    outgoing = messages.Outgoing.post(topic, parse_value(value), key)
    with opened_store(target) as store:
        task_id = full_id(store, task_id)
        is_new = messages.send(store, task_id, outgoing)
    return echo_outcomes([(task_id, OK, f"{'was sent' if is_new else 'already has'} {outgoing.label}")], as_json)


@command.command("cancel")
@target_options
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True, callback=check_ids)
@json_option
def cancel(target: Target, task_ids: tuple[str, ...], as_json: bool) -> int:
    """Cancel tasks.

    Waiting tasks are cancelled immediately, and running tasks are asked to stop.
    """
    with opened_store(target) as store:
        ids = full_ids(store, task_ids)
        states = cancel_tasks(store, ids)
    return echo_outcomes(map(cancel_outcome, ids, states), as_json)


@command.command("retry")
@target_options
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True, callback=check_ids)
@start_over_option
@click.option("--from-checkpoint", metavar="NAME", help="Discard this checkpoint, wait or child, and all later ones.")
@json_option
def retry(
    target: Target, task_ids: tuple[str, ...], start_over: bool, from_checkpoint: str | None, as_json: bool
) -> int:
    """Enqueue failed tasks again with a new retry budget."""
    with opened_store(target) as store:
        ids = full_ids(store, task_ids)
        outcomes = replay_outcomes(store, ids, None, start_over=start_over, from_checkpoint=from_checkpoint)
        return echo_outcomes(outcomes, as_json)


@command.command("run")
@target_options
@click.argument("task_ids", metavar="ID...", nargs=-1, required=True, callback=check_ids)
@json_option
def run(target: Target, task_ids: tuple[str, ...], as_json: bool) -> int:
    """Run delayed or retrying tasks now.

    The tasks become due, and workers run them. Pauses, limits and the order of partitions still apply.
    """
    with opened_store(target) as store:
        return echo_outcomes(run_now_outcomes(store, full_ids(store, task_ids)), as_json)
