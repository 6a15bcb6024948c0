"""How tracebacks are shortened."""

from __future__ import annotations

import pytest

from taskmq.worker.core.failure import MAX_TRACEBACK, trace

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
