"""The service of docs/guides/imports.md keeps the promises that its session does not show."""

import pytest


@pytest.fixture
def page(open_example) -> dict:
    """Return the page's names, with 30 documents and the list of the API's ``calls``."""
    names = open_example("documents.py", "imports")
    names["upload"]("acme", [f"text {number}" for number in range(30)])
    names["calls"] = []
    names["call_api"] = lambda text: names["calls"].append(text) or text.upper()
    return names


def test_too_many_requests_pause_all_calls(page: dict) -> None:
    def call_api(text: str) -> str:
        page["calls"].append(text)
        if len(page["calls"]) == 3:
            raise page["TooManyRequests"]
        return text

    page["call_api"] = call_api
    job = page["import_all"].enqueue("acme")
    page["sandbox"].run("19s")
    assert len(page["calls"]) == 3
    page["sandbox"].run("1m")
    assert (job.state(), len(page["calls"])) == ("SUCCEEDED", 31)


def test_old_summary_does_not_replace_that_of_an_edit(page: dict) -> None:
    def edit_during_the_call(text: str) -> str:
        page["sql"]("UPDATE documents SET text = 'new', revision = 2, summary = 'NEW' WHERE id = 1")
        return text.upper()

    page["call_api"] = edit_during_the_call
    page["summarize"].enqueue("acme", 1).result()
    assert page["sql"]("SELECT summary FROM documents WHERE id = 1") == [("NEW",)]


def test_retry_runs_only_the_failed_step(page: dict) -> None:
    page["sql"]("UPDATE documents SET text = '' WHERE id = 7")
    job = page["import_all"].enqueue("acme")
    page["sandbox"].run("1m", raise_errors=False)
    assert (job.state(), job.status().progress.done, len(page["calls"])) == ("FAILED", 30, 29)
    page["sql"]("UPDATE documents SET text = 'repaired' WHERE id = 7")
    job.retry()
    page["sandbox"].run("1m")
    assert (job.state(), page["calls"][29:]) == ("SUCCEEDED", ["repaired"])


def test_cancelled_import_starts_no_step_and_cannot_be_retried(page: dict) -> None:
    job = page["import_all"].enqueue("acme")
    page["sandbox"].run()
    job.cancel()
    page["sandbox"].run("1m")
    assert (len(page["calls"]), job.status().progress.done, job.retry()) == (10, 10, False)
