"""``taskmq health``: the answer for a container's probe."""

from __future__ import annotations

import click

from taskmq.cli.errors import STORE, CliError
from taskmq.cli.terminal import echo


@click.command("health")
@click.option("--ready", is_flag=True, help="Have each worker ask its store, too.")
@click.option("--app", metavar="MODULE:NAME", help="Check only the workers of this app, as it was given to them.")
@click.option("--name", metavar="NAME", help="Check only the worker that was started with this --name.")
@click.option("--pid", metavar="PID", type=int, help="Check only the worker with this process id.")
def command(ready: bool, app: str | None, name: str | None, pid: int | None) -> None:
    """Say whether the workers of this container are alive, also while their store is away.

    It asks the processes of taskmq worker and app.run_worker(), and loads neither an app nor a store. Exit code 0: all
    are well; 1: there is none, or one does not answer; 4: with --ready, the store of one does not answer. Needs Linux.
    """
    from taskmq.worker.health import ALIVE, READY, ask  # not at the top: help needs no worker

    try:
        workers = _select(app, name, pid)
    except OSError as error:
        raise CliError(f"workers are found on Linux only: {error}") from error
    if not workers:
        filters = [
            f"--{key} {value}" for key, value in (("app", app), ("name", name), ("pid", pid)) if value is not None
        ]
        raise CliError(f"no worker here matches {' '.join(filters)}" if filters else "no worker runs here")
    for worker in workers:
        if ask(worker, ALIVE) != ALIVE:
            raise CliError(f"the worker process {worker} does not answer")
        if ready and (fault := ask(worker, READY)) != READY:
            raise CliError(f"the store of the worker process {worker} fails: {fault or 'no answer'}", STORE)
    echo(f"{READY if ready else ALIVE}: {', '.join(map(str, workers))}")


def _select(app: str | None, name: str | None, pid: int | None) -> list[int]:
    """Return the process ids of the workers that match every given option."""
    from taskmq.worker.health import app_label, find_workers, name_label

    workers = set(find_workers())
    if app is not None:
        workers &= set(find_workers(app_label(app)))
    if name is not None:
        workers &= set(find_workers(name_label(name)))
    return sorted(workers if pid is None else workers & {pid})
