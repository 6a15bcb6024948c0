"""The recipe of docs/guides/imports.md keeps its promises with real workers, failures and a stopped worker."""

from __future__ import annotations

import time
from random import Random

import pytest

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
