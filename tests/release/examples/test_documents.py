"""The service of examples/documents, with its migrations, its stand-in provider and a worker."""

import importlib
import json
import sys
import uuid
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import parse_qs, urlsplit

import httpx2
import pytest
import yaml
from alembic import command
from alembic.config import Config
from cryptography.fernet import Fernet
from fastapi.testclient import TestClient

from taskmq import TaskState
from taskmq.cli.main import cli
from tests.support.mariadb_server import mariadb_server
from tests.support.servers import redis_server
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until

FOLDER = Path(__file__).parents[3] / "examples" / "documents"


def _postgresql_url() -> str:
    server, name = postgres_server(), f"documents_{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {name}")
    parts = urlsplit(server.url("public"))
    return f"postgresql+asyncpg://{parts.username}@/{name}?host={parse_qs(parts.query)['host'][0]}"


def _mariadb_url() -> str:
    server, name = mariadb_server(), f"documents_{uuid.uuid4().hex}"
    server.execute(f"CREATE DATABASE {name}")
    return server.url(name, scheme="mysql+aiomysql")


@pytest.fixture
def service(request, tmp_path, monkeypatch):
    store = getattr(request, "param", "sqlite")
    make_url = {"postgresql": _postgresql_url, "mariadb": _mariadb_url}.get(store)
    monkeypatch.setenv("DATABASE_URL", make_url() if make_url else f"sqlite+aiosqlite:///{tmp_path}/d.db")
    monkeypatch.setenv("TASKMQ_ENCRYPTION_KEYS", Fernet.generate_key().decode())
    monkeypatch.setenv("PROVIDER_PERIOD", "3600")
    monkeypatch.setenv("PROVIDER_TOKENS", "500")
    monkeypatch.delenv("TASKMQ_URL", raising=False)
    if store == "redis":
        monkeypatch.setenv("TASKMQ_URL", redis_server().url(f"{uuid.uuid4().hex}:"))
    monkeypatch.setattr(sys, "path", sys.path[:])  # Alembic extends it
    for name in [name for name in sys.modules if name.startswith("examples.documents")]:
        del sys.modules[name]
    command.upgrade(Config(FOLDER / "alembic.ini"), "head")
    web, tasks, provider = (
        importlib.import_module(f"examples.documents.{name}") for name in ("web", "tasks", "provider")
    )
    connect = httpx2.AsyncClient
    transport = httpx2.ASGITransport(provider.api)
    monkeypatch.setattr(httpx2, "AsyncClient", lambda **options: connect(transport=transport, **options))
    with tasks.app as app, TestClient(web.api) as client:
        yield SimpleNamespace(app=app, client=client, provider=provider, tasks=tasks)


def upload(service, paragraph_count: int) -> str:
    """Add a customer with one document, whose paragraphs are estimated at 63 tokens each, and return its path."""
    customer = service.client.post("/customers", json={"name": "Ada"}).json()
    text = "\n\n".join(f"confidential {number:02}" for number in range(paragraph_count))
    path = f"/customers/{customer}/documents"
    return f"{path}/{service.client.post(path, json={'text': text}).json()}"


def events(service, path: str) -> list[object]:
    lines = service.client.get(f"{path}/events").text.splitlines()
    return [json.loads(line.removeprefix("data: ")) for line in lines if line.startswith("data: ")]


def backlog(service) -> int:
    info = service.app.limit("provider").info()
    return 0 if info is None else info.parked


@pytest.mark.parametrize("service", ["sqlite", "postgresql", "mariadb", "redis"], indirect=True)
def test_document_is_summarized_streamed_and_billed(service) -> None:
    path = upload(service, 3)
    with service.app.worker(pool="asyncio"):
        *summaries, state = events(service, path)
        service.app.schedule("bill-1").run().result(timeout=60)
    assert state == "SUCCEEDED"
    assert sorted(summary["text"] for summary in summaries) == [f"confidential 0{number} …" for number in range(3)]
    assert service.app.limit("provider").info().spent == 3 * 57
    assert "confidential" not in repr(list(service.app.tasks()))

    async def billed_tokens() -> int:
        web = sys.modules["examples.documents.web"]
        async with web.sessions() as session:
            return (await session.get(web.Customer, 1)).billed_tokens

    assert service.client.portal.call(billed_tokens) == 3 * 57
    command.check(Config(FOLDER / "alembic.ini"))  # the next revision would drop no table of taskmq


def test_small_customer_is_served_within_the_budget_and_a_backlog_is_cancelled(service) -> None:
    service.app.limit("provider").pause()
    with service.app.worker(pool="asyncio"):
        large = upload(service, 40)
        until(lambda: backlog(service) == 40, timeout=60)
        small = upload(service, 2)
        until(lambda: backlog(service) == 42, timeout=60)
        service.app.limit("provider").resume()
        assert events(service, small)[-1] == "SUCCEEDED"
        assert service.client.post(f"{large}/cancel").status_code == 204
        assert events(service, large)[-1] == "CANCELLED"
        until(lambda: not backlog(service), timeout=60)
    assert sum(tokens for _, tokens in service.provider.recent_calls) <= 500


def test_429_pauses_the_provider_and_fails_no_task(service) -> None:
    service.provider.recent_calls.append((service.provider.time.monotonic(), 500))
    upload(service, 3)
    with service.app.worker(pool="asyncio"):
        until(lambda: (info := service.app.limit("provider").info()) and info.paused_until, timeout=60)
    assert not list(service.app.tasks(state=TaskState.FAILED))
    assert service.app.limit("provider").info().spent == 0


def test_bad_requests_store_nothing(service) -> None:
    client, path = service.client, upload(service, 1)
    assert client.post("/customers", json={"name": "Bob", "zone": "Mars/Olympus"}).status_code == 422
    assert client.post("/customers/2/documents", json={"text": "a"}).status_code == 404
    assert "above the whole budget" in client.post("/customers/1/documents", json={"text": "a" * 4000}).text
    assert client.post(path.replace("customers/1", "customers/2") + "/cancel").status_code == 404
    assert len(list(service.app.tasks())) == 1


def test_manifests_run_valid_taskmq_commands() -> None:
    manifests = yaml.safe_load_all((FOLDER / "kubernetes.yaml").read_text())
    pods = [manifest["spec"]["template"]["spec"] for manifest in manifests if manifest["kind"] == "Deployment"]
    commands = [pod["containers"][0]["command"] for pod in pods]
    names = []
    for _, name, *arguments in (arguments for arguments in commands if arguments[0] == "taskmq"):
        subcommand = cli.get_command(None, name)
        subcommand.make_parser(subcommand.context_class(subcommand)).parse_args(arguments)
        names.append(name)
    assert names == ["worker", "web"]
