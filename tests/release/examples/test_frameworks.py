"""The web framework examples, with their test clients and with workers in subprocesses."""

import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest
from fastapi.testclient import TestClient

ROOT = Path(__file__).parents[3]

Load = Callable[[str], Any]


@pytest.fixture
def load(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Load]:
    """Import a fresh copy of an example, with a separate store."""
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path}/q.db")
    loaded = []

    def load(name: str) -> Any:
        monkeypatch.delitem(sys.modules, name, raising=False)
        loaded.append(import_module(name))
        return loaded[-1]

    yield load
    for example in loaded:
        example.tasks.close()


def wait(example: Any, status_url: str) -> None:
    """Until the task of this URL has ended."""
    assert example.tasks.store.watch(status_url.rpartition("/")[2], 60)


@contextmanager
def worker(*command: str) -> Iterator[None]:
    """Run a worker in a subprocess, and check that it exits cleanly."""
    process = subprocess.Popen([sys.executable, "-m", *command], cwd=ROOT)
    try:
        yield
    finally:
        process.terminate()
        code = process.wait(60)
    assert code == 0


def test_fastapi_example_runs_task(load: Load) -> None:
    example = load("examples.with_fastapi")
    with TestClient(example.api) as client:
        with worker("taskmq", "worker", "examples.with_fastapi:tasks"):
            response = client.post("/orders/7/invoice")
            assert response.status_code == 202
            assert client.post("/orders/7/invoice").json() == response.json()
            status_url = response.json()["status"]
            wait(example, status_url)
        status = client.get(status_url).json()
        assert (status["state"], status["result"], "args" in status) == ("SUCCEEDED", "/invoices/7.pdf", False)
        assert client.get("/tasks/7").status_code == 404


def test_fastapi_with_its_worker_inside(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("EMBEDDED", "1")
    example = load("examples.with_fastapi")
    with TestClient(example.api) as client:
        status_url = client.post("/orders/7/invoice").json()["status"]
        wait(example, status_url)


def test_flask_example_runs_task(load: Load, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("FLASK_SHOP", "Ada's shop")
    example = load("examples.with_flask")
    client = example.create_app().test_client()
    with worker("flask", "--app", "examples.with_flask", "taskmq", "worker", "examples.with_flask:tasks"):
        status_url = client.post("/orders/7").json["receipt"]
        wait(example, status_url)
    assert client.get(status_url).json == {"state": "SUCCEEDED", "result": "Ada's shop thanks you for order 7"}
    assert client.get("/tasks/7").status_code == 404
