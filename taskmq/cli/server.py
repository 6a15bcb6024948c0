"""``taskmq server``: serve the API and workers until told to stop."""

from __future__ import annotations

import logging
import os
import sys
from threading import Event
from typing import Any

import click

from taskmq._protocol.codes import MAX_CONTENT
from taskmq.cli.database import check_migrated, database_option, opened
from taskmq.cli.errors import FAILED, CliError
from taskmq.cli.metrics_auth import metrics_token
from taskmq.errors import ConfigError
from taskmq.logs import JsonFormatter, TextFormatter


@click.command("server")
@database_option
@click.option("--http-addr", metavar="HOST:PORT", help="Where to listen. [TASKMQ_HTTP_ADDR, or 127.0.0.1:8080]")
@click.option("--tls-cert", metavar="FILE", help="Certificate chain, PEM.")
@click.option("--tls-key", metavar="FILE", help="Its key, PEM.")
@click.option("--insecure", is_flag=True, help="Without TLS although others can reach it: behind a proxy that has it.")
@click.option("--trusted-proxy", metavar="CIDR", multiple=True, help="Believe X-Forwarded-For of these.")
@click.option(
    "--push-host",
    metavar="HOST",
    multiple=True,
    envvar="TASKMQ_PUSH_HOSTS",
    help="A host that queues may deliver their tasks to: hooks.example.com, http://10.0.0.7:8080. [none]",
)
@click.option("--log-format", type=click.Choice(("json", "text")), default="text", show_default=True)
def command(
    database: str | None,
    http_addr: str | None,
    tls_cert: str | None,
    tls_key: str | None,
    insecure: bool,
    trusted_proxy: tuple[str, ...],
    push_host: tuple[str, ...],
    log_format: str,
) -> int:
    """Serve the API and workers until told to stop.

    Limits by environment: TASKMQ_MAX_BODY, TASKMQ_MAX_BATCH_BODY and TASKMQ_MAX_PAYLOAD in bytes; TASKMQ_REQUEST_RATE a
    second and TASKMQ_REQUEST_BURST for each token.
    TASKMQ_CONNECTIONS_PER_APPLICATION of the 128 that a server takes of workers; else one leaves room for the others.
    TASKMQ_PUSH_REQUESTS at once to the URLs of one application.
    TASKMQ_AUDIT_DAYS for which the audit is kept.

    Claims of workers: TASKMQ_CLAIM_SLOTS ask the database at once, TASKMQ_CLAIMS_PER_APPLICATION of them for one
    application; TASKMQ_MAX_CLAIMS may wait. In TASKMQ_CLAIM_CYCLE_MS a connection may claim in vain
    TASKMQ_EMPTY_CLAIMS times; with TASKMQ_LIMIT_EVERY_CLAIM=1 that bounds the claims that bring tasks, too.
    TASKMQ_EMPTY_ANSWERS are remembered.

    SIGTERM or Ctrl-C: workers are told, what they have not started goes back, what runs has ten seconds to end. A
    second one: now. The database must be migrated: taskmq migrate up.
    """
    _log_to_stderr(log_format)
    with opened(database) as db:
        from taskmq.server import run
        from taskmq.server.settings import Settings

        address = http_addr or os.environ.get("TASKMQ_HTTP_ADDR") or "127.0.0.1:8080"
        settings = Settings(
            database_url=db.url,
            http_addr=address,
            tls_cert=tls_cert,
            tls_key=tls_key,
            insecure=insecure,
            trusted_proxies=trusted_proxy,
            push_hosts=push_host,
            metrics_token=metrics_token(),
            **limits(),
        )
        if not _is_ready(db.url):
            return 0
        try:
            listening = run.bind(settings)
        except OSError as error:
            raise CliError(f"cannot listen on {address}: {error.strerror or error}", FAILED) from error
        run.serve(settings, listening)
    return 0


def _is_ready(url: str) -> bool:
    """Whether the database can be served, as soon as it can be reached; False: the server is to stop before."""
    from taskmq.worker.os_signals import SignalWaiter
    from taskmq.worker.startup import wait_for

    def ready() -> bool:
        check_migrated(url)
        return True

    stopped = Event()
    with SignalWaiter(stopped.set, stopped.set) as signals:
        return wait_for(ready, signals, stopped.is_set) is not None


_LIMITS = {
    "max_body": (1024, 64 * 1_048_576),
    "max_batch_body": (1024, 64 * 1_048_576),
    "max_payload": (1, MAX_CONTENT),
    "request_rate": (1, 1_000_000),
    "request_burst": (1, 1_000_000),
    "connections_per_application": (1, 128),
    "push_requests": (1, 10_000),
    "audit_days": (1, 36_500),
    "claim_slots": (1, 64),
    "claims_per_application": (1, 64),
    "max_claims": (1, 10_000),
    "empty_claims": (1, 1_000_000),
    "limit_every_claim": (0, 1),
    "claim_cycle_ms": (10, 60_000),
    "empty_answers": (1, 1_000_000),
}
"""Setting → its range."""


def limits() -> dict[str, Any]:
    """What the environment says of limits."""
    found = {}
    for name, (low, high) in _LIMITS.items():
        text = os.environ.get(f"TASKMQ_{name.upper()}")
        if text:
            if not text.isascii() or not text.isdigit() or not low <= int(text[:12]) <= high:
                raise ConfigError(f"TASKMQ_{name.upper()} is not a number from {low:,} to {high:,}")
            found[name] = int(text)
    return found


def _log_to_stderr(log_format: str) -> None:
    handler = logging.StreamHandler(sys.stderr)
    text = TextFormatter("%(asctime)s %(levelname)s %(name)s: %(message)s")
    handler.setFormatter(JsonFormatter() if log_format == "json" else text)
    logging.basicConfig(level=logging.INFO, handlers=[handler], force=True)
    for name in ("uvicorn", "httpx2"):  # httpx2 logs each internal request of the dashboard
        logging.getLogger(name).setLevel(logging.WARNING)
