"""The agent of examples/agent, with a provider that answers 429, and a worker that is killed."""

import importlib
import json
import os
import subprocess
import sys
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path

import httpx2
import pytest
from fastapi.testclient import TestClient

from taskmq.testing import Sandbox
from tests.support.servers import free_port
from tests.support.waiting import until

ROOT = Path(__file__).parents[3]


@pytest.fixture(scope="module")
def provider_url():
    url = f"http://127.0.0.1:{(port := free_port())}"
    command = [sys.executable, "-m", "uvicorn", "examples.agent.provider:api", "--port", str(port), "--no-access-log"]
    with subprocess.Popen(command, cwd=ROOT) as process:
        try:
            until(lambda: _is_listening(url))
            yield url
        finally:
            process.kill()


def _is_listening(url):
    with suppress(httpx2.ConnectError):
        return httpx2.get(f"{url}/docs").is_success
    return False


@pytest.fixture
def web(tmp_path, monkeypatch, provider_url):
    monkeypatch.setenv("PROVIDER_URL", provider_url)
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path / 'agent.db'}")
    for name in ("examples.agent.services", "examples.agent.tasks", "examples.agent.web"):
        sys.modules.pop(name, None)
    module = importlib.import_module("examples.agent.web")
    with module.app:
        yield module


@contextmanager
def worker(output):
    command = [sys.executable, "-m", "taskmq", "worker", "examples.agent.tasks:app"]
    with subprocess.Popen(command, cwd=ROOT, env={**os.environ, "TASKMQ_LEASE": "2"}, stdout=output) as process:
        try:
            yield
        finally:
            process.kill()


def _start(web, client, customer, item):
    return web.app.handle(client.post(f"/customers/{customer}/purchases", json={"item": item}).json()["id"])


def _upgrade(client):
    event = {"customer": "acme", "billing_anchor": datetime.now(UTC).isoformat()}
    assert [client.post("/webhooks/subscription", json=event).status_code for _ in range(2)] == [204, 204]


def _usage(client):
    usage = client.get("/customers/acme/usage").json()
    return usage["plan"], usage["spent"], usage["credit"], usage["remaining"]


def _research_of(web, handle):
    return web.app.handle(next(iter(handle.events())).value["research"])


def _read_events(client, handle, after=0):
    body = client.get(f"/purchases/{handle.id}/events", headers={"Last-Event-ID": str(after)}).text
    return [json.loads(line[6:]) for line in body.splitlines() if line.startswith("data: ")]


def test_agent_continues_after_its_worker_is_killed(web, tmp_path):
    with TestClient(web.api) as client, (tmp_path / "tools").open("a") as output:
        assert "EventSource" in client.get("/").text
        _upgrade(client)
        handle = _start(web, client, "acme", "an anvil")
        with worker(output):
            research = _research_of(web, handle)
            next(event for event in research.events() if event.value == {"turn": 1})
        with worker(output):
            until(lambda: handle.status().waiting_for == ["decision-0"])
            for _ in range(2):
                assert client.post(f"/purchases/{handle.id}/decision", json={"approved": True}).status_code == 204
            assert _read_events(client, handle, after=1) == [{"quote": "a quote from 3 findings"}, "refunded"]
        answers = {}
        for event in _read_events(client, research)[:-1]:
            if "turn" in event:
                answer_parts = answers[event["turn"]] = []
            else:
                answer_parts.append(event["text"])
        assert list(map("".join, answers.values())) == [
            "Let me look for an anvil. ",
            "I have 3 findings and will get a quote. ",
        ]
        assert client.get(f"/purchases/{'0' * 32}/events").status_code == 404
    tools = (tmp_path / "tools").read_text().replace("tool: ", "").split()
    assert sorted(tools) == ["charge", "price", "refund", "search", "stock"]


def test_free_customer_waits_for_a_top_up_and_can_still_approve(web):
    with TestClient(web.api) as client, web.app.worker():
        handles = []
        for _ in range(2):
            handles.append(_start(web, client, "acme", "a lathe"))
            until(lambda: handles[-1].status().waiting_for == ["decision-0"])
        assert any(task.epoch > 1 for task in web.app.tasks(queue="models")), "the provider answered 429"
        research = _research_of(web, _start(web, client, "acme", "a drill"))
        assert "acme has spent 2,400 of its budget of 2000/month" in web.app.why(research.id)
        assert web.app.limit("provider").info().spent == 2400
        client.post(f"/purchases/{handles[0].id}/decision", json={"approved": True})
        assert handles[0].result(timeout=60) == "shipped"
        assert _usage(client) == ("free", 2400, 0, 0)
        for _ in range(2):
            assert client.post("/webhooks/payment", json={"customer": "acme", "id": "payment-1"}).status_code == 204
        assert len(research.result(timeout=60)) == 3
        assert _usage(client) == ("free", 2400, 3800, 3800)
        _upgrade(client)
        assert _usage(client) == ("paid", 0, 3800, 1_003_800)


def test_agent_reminds_daily_and_takes_a_late_approval(web, capsys):
    with Sandbox(web.app, replay=True) as tasks:
        handle = web.purchase.enqueue("a lathe")
        tasks.run("50h")
        handle.post("decisions", True)
        assert handle.result() == "shipped"
    assert capsys.readouterr().out.replace("tool: ", "").split()[3:] == ["remind", "remind", "charge", "ship"]
