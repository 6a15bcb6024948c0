"""The recipes of docs/guides/recipes.md keep their promises after a failure."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from taskmq import RetryLater, current
from taskmq.testing import Sandbox
from tests.docs.code_blocks import blocks


class Documents:
    """Records each edit with its task's customer, and fails the first attempt of the text "flaky"."""

    def __init__(self) -> None:
        self.edits: list[tuple[str | None, str]] = []

    def __setitem__(self, key: tuple[int, str], text: str) -> None:
        if text == "flaky" and current().attempt == 1:
            raise RetryLater("5s")
        self.edits.append((current().customer, text))


@pytest.fixture
def page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    names: dict[str, Any] = {"__name__": "page"}
    exec(compile("\n".join(blocks("recipes", "python")), "recipes", "exec", dont_inherit=True), names)
    names["documents"] = Documents()
    with names["app"]:
        yield names
    names["engine"].dispose()


def test_retried_edit_delays_only_its_document_and_the_next_upload(page: dict[str, Any]) -> None:
    with Sandbox(page["app"]) as sandbox:
        page["upload"].enqueue(1, [("offer", "flaky"), ("offer", "final"), ("terms", "draft")])
        page["upload"].enqueue(1, [("terms", "signed")])
        page["upload"].enqueue(2, [("offer", "sent")])
        sandbox.run("10s", raise_errors=False)
    edits = page["documents"].edits
    assert sorted(edits[:2]) == [("customer-1", "draft"), ("customer-2", "sent")]
    assert edits[2:] == [("customer-1", text) for text in ("flaky", "final", "signed")]


def test_outbox_rows_run_once_and_in_sequence_after_a_failed_deletion(page: dict[str, Any]) -> None:
    texts = [str(number) for number in range(501)]
    with Sandbox(page["app"]) as sandbox, page["engine"].connect() as connection:
        insert = sa.text("INSERT INTO outbox VALUES (NULL, 1, 'offer', :text)")
        connection.execute(insert, [{"text": text} for text in texts])
        connection.exec_driver_sql("CREATE TRIGGER fault BEFORE DELETE ON outbox BEGIN SELECT RAISE(ABORT, 'no'); END")
        connection.commit()
        sandbox.run("2s", raise_errors=False)
        assert len(page["documents"].edits) == 500
        connection.exec_driver_sql("DROP TRIGGER fault")
        connection.commit()
        sandbox.run("20s")
        assert connection.exec_driver_sql("SELECT * FROM outbox").all() == []
    assert page["documents"].edits == [("customer-1", text) for text in texts]


def test_invalid_outbox_row_stops_only_its_customer_and_is_reported(page: dict[str, Any]) -> None:
    with Sandbox(page["app"]) as sandbox:
        with page["engine"].begin() as connection:
            connection.exec_driver_sql("INSERT INTO outbox VALUES (NULL, 1, 'offer', ?)", ("x" * 300_000,))
            connection.exec_driver_sql("INSERT INTO outbox VALUES (NULL, 2, 'offer', 'sent')")
        sandbox.run("20s", raise_errors=False)
        assert any("drain_outbox keeps failing" in finding.text for finding in page["app"].doctor())
    assert page["documents"].edits == [("customer-2", "sent")]
