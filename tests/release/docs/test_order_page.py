"""The recipes of docs/guides/order.md keep their promises after a failure."""

from taskmq import RetryLater, current


def test_retried_edit_delays_only_its_document_and_the_next_upload(open_example) -> None:
    page, edits = open_example("edits.py", "order"), []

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
    page, calls = open_example("documents.py", "imports", "order"), []
    page["call_api"] = lambda text: calls.append(text) or text.upper()
    page["upload"]("acme", ["old"] * 50)
    page["app"].enqueue_many(page["ingest"].message("acme", document) for document in range(1, 51))
    page["sandbox"].run()
    page["sql"]("UPDATE documents SET text = 'new', revision = 2 WHERE id = 50")
    page["ingest"].using(priority=9).enqueue("acme", 50)
    page["sandbox"].run("1m")
    assert (calls.index("new"), len(calls)) == (10, 51)
    assert [line for line in page["printed"] if line.startswith("document 50:")] == ["document 50: NEW"]
