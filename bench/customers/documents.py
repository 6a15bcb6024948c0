"""Measure ``examples/documents`` on PostgreSQL at 1 ms, with two workers of which one is killed.

python -m bench.customers.documents [PERIOD] [STEPS]

The provider allows 60,000 tokens in PERIOD seconds (default: 20). One customer has STEPS steps (default: 10,000) that
cost 10 to 5,000 tokens. All figures are taken at the provider, except for the time of a document.
"""

import os
import random
import socket
import subprocess
import sys
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import ExitStack, closing
from importlib import import_module
from typing import Any
from urllib.parse import parse_qs, urlsplit

import uvicorn
from alembic import command
from alembic.config import Config
from cryptography.fernet import Fernet
from fastapi import Request, Response
from fastapi.testclient import TestClient

from bench.support.stores import server_of
from tests.support.counting_proxy import CountingProxy

TOKENS, PERIODS, RETRY_AFTER = 60_000, 5, 5
SMALL_DOCUMENT = "\n\n".join(["Some text. " * 15] * 10)


class Provider(deque[tuple[float, int]]):
    """Replaces the provider's list of recent calls, in order to keep all calls, and answers 429 on request."""

    def __init__(self) -> None:
        super().__init__()
        self.accepted: list[tuple[float, int]] = []
        self.overruns = 0
        self.rejects = False
        self.rejected: list[float] = []

    def append(self, call: tuple[float, int]) -> None:
        self.accepted.append(call)
        super().append(call)

    async def intercept(self, request: Request, forward: Callable[[Request], Awaitable[Response]]) -> Response:
        now = time.monotonic()
        if self.rejects and (not self.rejected or now < self.rejected[0] + RETRY_AFTER):
            self.rejected.append(now)
            return Response(status_code=429, headers={"Retry-After": str(RETRY_AFTER)})
        response = await forward(request)
        self.overruns += response.status_code == 429
        return response


def _configure(stack: ExitStack, period: float, port: int) -> None:
    """Create the database, and set the example's environment."""
    server = server_of("postgresql")
    server.execute("CREATE DATABASE documents")
    parts = urlsplit(server.url("public"))
    url = f"postgresql://{parts.username}@/documents?host={parse_qs(parts.query)['host'][0]}"
    proxy = stack.enter_context(closing(CountingProxy(url, 0.001, exact=False)))
    os.environ |= {
        "DATABASE_URL": proxy.url.partition("?")[0].replace("postgresql", "postgresql+asyncpg", 1),
        "TASKMQ_ENCRYPTION_KEYS": Fernet.generate_key().decode(),
        "PROVIDER_URL": f"http://127.0.0.1:{port}",
        "PROVIDER_PERIOD": str(period),
        "PROVIDER_REQUESTS": "500",
        "PROVIDER_TOKENS": str(TOKENS),
    }
    command.upgrade(Config("examples/documents/alembic.ini"), "head")


def _serve_provider(listener: socket.socket) -> Provider:
    module: Any = import_module("examples.documents.provider")
    module.recent_calls = provider = Provider()
    module.api.middleware("http")(provider.intercept)
    server = uvicorn.Server(uvicorn.Config(module.api, log_level="error"))
    threading.Thread(target=server.run, args=([listener],), daemon=True).start()
    return provider


def _start_worker(stack: ExitStack) -> subprocess.Popen[bytes]:
    arguments = "-m taskmq worker examples.documents.tasks:app --pool asyncio --log-level error"
    worker = stack.enter_context(subprocess.Popen([sys.executable, *arguments.split()]))
    stack.callback(worker.terminate)
    return worker


def _upload(client: TestClient, text: str) -> tuple[int, str]:
    """Add a customer with a document, and return the document's id and path."""
    path = f"/customers/{client.post('/customers', json={'name': 'customer'}).json()}/documents"
    document = client.post(path, json={"text": text}).json()
    return document, f"{path}/{document}"


def _time_document(client: TestClient, provider: Provider, period: float) -> tuple[float, float]:
    """Return the seconds that a small document takes, and those until the provider had room for it and one large step.

    The wait assumes that no other task starts meanwhile, so no scheduler could have made it shorter.
    """
    began, calls = time.monotonic(), provider.accepted[:]
    assert "SUCCEEDED" in client.get(f"{_upload(client, SMALL_DOCUMENT)[1]}/events").text
    elapsed, needed = time.monotonic() - began, len(SMALL_DOCUMENT) // 4 + 10 * 60 + 5000
    for at, tokens in reversed(calls):
        if (needed := needed + tokens) > TOKENS:
            return elapsed, max(0.0, at + period - began)
    return elapsed, 0.0


def main(period: float = 20, steps: float = 10_000) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        _configure(stack, period, listener.getsockname()[1])
        provider, tasks = _serve_provider(listener), import_module("examples.documents.tasks")
        app = stack.enter_context(tasks.app)
        client = stack.enter_context(TestClient(import_module("examples.documents.web").api))
        victim, _ = _start_worker(stack), _start_worker(stack)
        while len(app.workers()) < 2:
            time.sleep(0.1)
        alone = min(_time_document(client, provider, period)[0] for _ in range(3))
        print(f"a small document alone: {alone:.2f} s", flush=True)

        app.limit("provider").pause()
        document, rng = _upload(client, "")[0], random.Random(1)
        backlog = [tasks.summarize.step(document, n, "", rng.randint(10, 5000)) for n in range(int(steps))]
        app.start(backlog, partition="large")
        while app.limit("provider").info().parked < steps or app.limit("provider").info().spent:
            time.sleep(0.5)
        began = time.monotonic()
        app.limit("provider").resume()
        time.sleep(0.05)
        victim.kill()
        for _ in range(PERIODS - 2):
            time.sleep(rng.uniform(0.2, 0.9) * period)
            elapsed, wait = _time_document(client, provider, period)
            print(f"next to {steps:,.0f} steps: {elapsed:.2f} s, of which {wait:.2f} s for tokens", flush=True)

        # End just before the budget is free again, so that the last period is complete.
        time.sleep(max(0.0, began + (PERIODS - 0.1) * period - time.monotonic()))
        calls = [call for call in provider.accepted if call[0] >= began]
        fullest = max(sum(tokens for at, tokens in calls if first <= at < first + period) for first, _ in calls)
        provider.rejects = True
        while not provider.rejected:
            time.sleep(0.01)
        time.sleep(RETRY_AFTER)
        used = sum(tokens for _, tokens in calls) / (TOKENS * (provider.rejected[0] - began) / period)
        print(f"budget used: {used:.1%}; fullest period: {fullest / TOKENS:.1%}; calls above it: {provider.overruns}")
        last = provider.rejected[-1] - provider.rejected[0]
        print(f"calls after a 429: {len(provider.rejected) - 1} of at most 20 claimed, the last after {last:.3f} s")


if __name__ == "__main__":
    main(*map(float, sys.argv[1:]))
