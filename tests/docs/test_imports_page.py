"""The recipe of docs/guides/imports.md keeps its promises with real workers, failures and a stopped worker."""

from __future__ import annotations

import time
from collections.abc import Iterator
from random import Random

import pytest

from taskmq import Dead
from taskmq.testing import Sandbox
from tests.docs.code_blocks import blocks

pytestmark = pytest.mark.simulated
DOCUMENT_COUNT = 200


def run_import(code: str) -> tuple[list[int], int]:
    """Change some documents during an import. Return the stale ones, and the most calls that a change waited for."""
    page, random = {"__name__": "page"}, Random(1)
    exec(compile(code, "imports", "exec", dont_inherit=True), page)
    texts, summaries, calls = page["texts"], page["summaries"], []

    def call_provider(text: str) -> dict:
        calls.append(text)
        time.sleep(0.5)
        if text == "old" and random.random() < 0.1:
            raise ConnectionError("the provider is not responding")
        return {"status": 200, "summary": text}

    page["call_provider"] = call_provider
    texts.update({("acme", document): (1, "old") for document in range(DOCUMENT_COUNT)})
    call_counts = []
    with page["app"] as app, app.worker(concurrency=2):
        with app.worker(concurrency=2):
            job = page["import_all"].enqueue("acme")
            time.sleep(2)
            for document in range(DOCUMENT_COUNT - 1, DOCUMENT_COUNT - 6, -1):
                texts["acme", document], call_count = (2, "new"), len(calls)
                page["ingest"].using(priority=9).enqueue("acme", document).result(timeout=60)
                assert summaries["acme", document] == "new"
                call_counts.append(len(calls) - call_count)
            assert len(calls) < DOCUMENT_COUNT
        job.result(timeout=600)
    return [key[1] for key, (_, text) in texts.items() if summaries[key] != text], max(call_counts)


@pytest.fixture
def code(monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    return "\n".join(blocks("imports", "python")[:2])


def test_live_changes_pass_the_import_and_stay(code: str) -> None:
    stale_documents, call_count = run_import(code)
    assert stale_documents == []
    assert call_count <= 20


def test_import_overwrites_live_changes_without_the_check(code: str) -> None:
    stale_documents, _ = run_import(code.replace("if revision == texts[customer, document][0]:", "if True:"))
    assert len(stale_documents) == 5


@pytest.fixture
def page(code: str) -> Iterator[dict]:
    """Return the page's names, with 30 documents and an open sandbox."""
    names = {"__name__": "page"}
    exec(compile(code, "imports", "exec", dont_inherit=True), names)
    names["texts"].update({("acme", document): (1, f"text {document}") for document in range(30)})
    with Sandbox(names["app"]) as names["sandbox"]:
        yield names


def test_retry_runs_only_the_failed_and_blocked_steps(page: dict) -> None:
    calls, broken_texts = [], {"text 7"}

    def call_provider(text: str) -> dict:
        calls.append(text)
        if text in broken_texts:
            raise Dead("the provider rejects the text")
        return {"status": 200, "summary": text}

    page["call_provider"] = call_provider
    job = page["import_all"].enqueue("acme")
    page["sandbox"].run("5m", raise_errors=False)
    assert (job.state(), len(page["summaries"])) == ("FAILED", 29)
    broken_texts.clear()
    job.retry()
    page["sandbox"].run("5m")
    assert (job.state(), len(page["summaries"]), calls[30:]) == ("SUCCEEDED", 30, ["text 7"])


def test_cancelled_import_counts_its_steps_as_done_and_cannot_be_retried(page: dict) -> None:
    job = page["import_all"].enqueue("acme")
    page["sandbox"].run()
    job.cancel()
    assert (job.status().progress.done, job.retry()) == (30, False)


@pytest.mark.parametrize(("age", "first_call"), [("8h", "new"), ("10h", "text 0")])
def test_import_goes_first_again_after_nine_hours(page: dict, age: str, first_call: str) -> None:
    page["summarize"].using(partition="acme").enqueue("text 0")
    page["sandbox"].advance(age)
    page["summarize"].using(partition="acme", priority=9).enqueue("new")
    page["sandbox"].run()
    assert page["calls"][0] == first_call
