"""How tracebacks are shortened."""

import logging
import textwrap

import pytest

from taskmq import App, Retry
from taskmq._worker.core.failure import MAX_TRACEBACK, trace
from taskmq.logs import JsonFormatter, sanitize_own_records

PAGE = "<p>ü</p>\n" * 2000


def fetch() -> None:
    raise RuntimeError(f"502: {PAGE}")


def chained() -> None:
    try:
        fetch()
    except RuntimeError as error:
        raise ValueError(PAGE) from error


def noted() -> None:
    try:
        fetch()
    except RuntimeError as error:
        error.add_note(PAGE)
        raise


def grouped() -> None:
    try:
        fetch()
    except RuntimeError as error:
        raise ExceptionGroup("pages", [error, ValueError(PAGE)]) from None


@pytest.mark.parametrize("function", [fetch, chained, noted, grouped])
def test_long_messages_are_shortened_and_frames_are_kept(function: object) -> None:
    assert callable(function)
    with pytest.raises(Exception, match=r"<p>|pages") as caught:
        function()
    text = trace(caught.value)
    assert len(text.encode()) <= MAX_TRACEBACK
    for part in ("in fetch", f"in {function.__name__}", "RuntimeError: 502: <p>ü</p>", "(cut from"):
        assert part in text


def test_huge_message_is_cut_before_its_lines_are_formatted(monkeypatch):
    lengths, indent = [], textwrap.indent
    monkeypatch.setattr(textwrap, "indent", lambda text, *args: lengths.append(len(text)) or indent(text, *args))
    error = RuntimeError("outer")
    error.__cause__ = ExceptionGroup("group", [ValueError("first\n" + "line\n" * 400_000 + "last")])
    text = trace(error)
    assert all(part in text for part in ("ValueError: first", "cut from 2,000,023 characters", "last", "outer"))
    assert 0 < sum(lengths) < MAX_TRACEBACK


def test_huge_message_is_cut_before_it_is_masked_for_the_log(caplog):
    sanitize_own_records()
    error = ValueError("word " * 400_000)
    logging.getLogger("taskmq.app").error("failed: %s", error, exc_info=error)
    assert len(JsonFormatter().format(caplog.records[0])) < MAX_TRACEBACK


@pytest.mark.simulated
@pytest.mark.parametrize("quotes_link", [False, True])
def test_logged_exception_is_replaced_only_if_its_own_text_has_a_password(quotes_link, caplog):
    with App("memory://") as app:

        @app.task(name="resize", retry=Retry(max_attempts=1))
        def resize(link: str) -> None:
            raise LookupError(link if quotes_link else "not an image")

        resize.enqueue("https://files.example/download?key=uploads/sea.jpg")
        with app.worker() as worker:
            worker.drain()
    ((_, error, frames),) = (record.exc_info for record in caplog.records if record.exc_info)
    assert isinstance(error, LookupError) == (frames is not None) == (not quotes_link)
    assert "sea.jpg" not in str(error)
