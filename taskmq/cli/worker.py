"""``taskmq worker``: run an app's tasks in this process."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import click

from taskmq._config.sources import LOG_FORMATS, LOG_LEVELS, named
from taskmq._utils.urls import address_of
from taskmq.cli.errors import OWN_PROCESS, USAGE, CliError
from taskmq.cli.target import app_option, find_app, load_app

if TYPE_CHECKING:
    from taskmq.worker.worker import Worker


def _prefetch(ctx: click.Context, param: click.Parameter, text: str | None) -> int | str | None:
    """A number, or the word auto; the worker knows the range."""
    if text is None:
        return None
    if text != "auto" and not text.isdigit():
        raise click.BadParameter(f"{text!r} is neither auto nor a number", ctx, param)
    return text if text == "auto" else int(text)


@click.command("worker")
@click.argument("module_app", metavar="[MODULE:NAME]", required=False)
@app_option
@click.option(
    "--queues",
    metavar="A,'B.*',C=3",
    help="Only these, * for any text; =3 seeds a weight. [the queues of all handlers]",
)
@click.option("--concurrency", metavar="N", type=int, help="Tasks at once. [a few more than CPUs; 100 for asyncio]")
@click.option("--pool", metavar="KIND", help="threads, asyncio, processes, or solo: one. [threads]")
@click.option("--max-tasks-per-child", metavar="N", type=int, help="Replace a process of the pool after so many tasks.")
@click.option("--max-memory-per-child", metavar="MIB", type=int, help="Replace it when it has so much in memory.")
@click.option("--prefetch", metavar="N", callback=_prefetch, help="Held ready beyond those. [auto]")
@click.option("--grace", metavar="DURATION", help="For running tasks, when told to stop: 25, 2m. [the app's]")
@click.option(
    "--apply-config", is_flag=True, default=None, help="Set the queues as the app has them, over what operators set."
)
@click.option("--name", metavar="NAME", help="Its id among the workers. [made of host and process]")
@click.option("--metrics", metavar="HOST:PORT", help="Serve them to Prometheus there: 127.0.0.1:9464. [nowhere]")
@click.option("--log-level", type=click.Choice(LOG_LEVELS), help="[info, or as the app sets up logging]")
@click.option("--log-format", type=click.Choice(LOG_FORMATS), help="[text, or as the app sets up logging]")
def command(
    module_app: str | None,
    app: str | None,
    metrics: str | None,
    log_level: str | None,
    log_format: str | None,
    **options: Any,
) -> int:
    """Run an app's tasks until told to stop.

    SIGTERM or Ctrl-C: what has not been started goes back to the queue at once, what runs has --grace to end; then the
    exit code is 0. A second one: now.

    What is not given here comes from TASKMQ_QUEUES, TASKMQ_POOL…, else from [tool.taskmq] in ./pyproject.toml.
    """
    if module_app and app:
        raise click.UsageError("the app is given twice, as the argument and as --app")
    from taskmq.worker.logs import log_to_stderr
    from taskmq.worker.process_exit import leave_by  # not at the top: help needs no worker

    spec = find_app(module_app or app)
    loaded = load_app(spec)
    level = log_level or named("log_level")
    log_to_stderr(level and level.upper(), log_format or named("log_format"))
    if not loaded.handlers and not (options["queues"] or named("queues")):
        raise CliError(
            f"the app {module_app or app or ''} has no handlers: is the module imported that has them?", USAGE
        )
    with loaded:
        worker = loaded.worker(**options, import_as=spec)
        if address := metrics or named("metrics"):
            _serve_metrics(worker, address)
        code = worker.run()
    if click.get_current_context().obj == OWN_PROCESS:
        leave_by(worker.latest_end, code)
    return code


def _serve_metrics(worker: Worker, address: str) -> None:
    """Serve a worker's metrics, in a thread that ends with the process; raises ConfigError, CliError."""
    from taskmq.metrics import CollectorRegistry, of_worker, start_http_server

    host, port = address_of(address)
    registry = CollectorRegistry()
    registry.register(of_worker(worker))
    try:
        start_http_server(port, host, registry)
    except OSError as error:
        raise CliError(f"cannot serve metrics on {address}: {error.strerror or error}", USAGE) from error
