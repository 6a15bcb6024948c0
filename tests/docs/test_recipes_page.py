"""The recipes of docs/guides/recipes.md and outbox.md keep their promises after a failure."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
import sqlalchemy as sa

from taskmq import RetryLater, current


def test_retried_edit_delays_only_its_document_and_the_next_upload(open_example) -> None:
    page, edits = open_example("edits.py", "recipes"), []

    def record(line: str) -> None:
        if line.endswith("flaky") and current().attempt == 1:
            raise RetryLater("5s")
        edits.append((current().customer, line.split()[-1]))

    page["print"] = record
    page["upload"].enqueue("acme", [("offer", "flaky"), ("offer", "final"), ("terms", "draft")])
    page["upload"].enqueue("acme", [("terms", "signed")])
    page["upload"].enqueue("bolt", [("offer", "sent")])
    page["sandbox"].run("10s", raise_errors=False)
    assert sorted(edits[:2]) == [("acme", "draft"), ("bolt", "sent")]
    assert edits[2:] == [("acme", text) for text in ("flaky", "final", "signed")]


def test_edit_passes_the_import_and_its_summary_stays(open_example) -> None:
    page, calls = open_example("documents.py", "imports", "recipes"), []
    page["call_api"] = lambda text: calls.append(text) or text.upper()
    page["upload"]("acme", ["old"] * 50)
    page["app"].enqueue_many(page["ingest"].message("acme", document) for document in range(1, 51))
    page["sandbox"].run()
    page["sql"]("UPDATE documents SET text = 'new', revision = 2 WHERE id = 50")
    page["ingest"].using(priority=9).enqueue("acme", 50)
    page["sandbox"].run("1m")
    assert (calls.index("new"), len(calls)) == (10, 51)
    assert [line for line in page["printed"] if line.startswith("document 50:")] == ["document 50: NEW"]


@pytest.fixture
def outbox(open_example) -> Iterator[dict]:
    page = open_example("outbox.py", "outbox")
    yield page
    page["engine"].dispose()


def test_outbox_rows_run_once_and_in_sequence_after_a_failed_deletion(outbox: dict) -> None:
    texts = [str(number) for number in range(501)]
    with outbox["engine"].connect() as connection:
        insert = sa.text("INSERT INTO outbox VALUES (NULL, 'acme', 'offer', :text)")
        connection.execute(insert, [{"text": text} for text in texts])
        connection.exec_driver_sql("CREATE TRIGGER fault BEFORE DELETE ON outbox BEGIN SELECT RAISE(ABORT, 'no'); END")
        connection.commit()
        outbox["sandbox"].run("2s", raise_errors=False)
        assert len(outbox["printed"]) == 500
        connection.exec_driver_sql("DROP TRIGGER fault")
        connection.commit()
        outbox["sandbox"].run("20s")
        assert connection.exec_driver_sql("SELECT * FROM outbox").all() == []
    assert outbox["printed"] == [f"acme: offer is now {text}" for text in texts]


def test_invalid_outbox_row_stops_only_its_customer_and_is_reported(outbox: dict) -> None:
    with outbox["engine"].begin() as connection:
        connection.exec_driver_sql("INSERT INTO outbox VALUES (NULL, 'acme', 'offer', ?)", ("x" * 300_000,))
        connection.exec_driver_sql("INSERT INTO outbox VALUES (NULL, 'bolt', 'offer', 'sent')")
    outbox["sandbox"].run("20s", raise_errors=False)
    assert any("drain_outbox keeps failing" in finding.text for finding in outbox["app"].doctor())
    assert outbox["printed"] == ["bolt: offer is now sent"]
