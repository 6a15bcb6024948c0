"""Fixtures for the tests of single pages."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from taskmq.testing import Sandbox
from tests.release.docs.code_blocks import load_file


@pytest.fixture
def open_example(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., dict[str, Any]]]:
    """Return a function that loads a file of some pages, and adds an open ``sandbox`` and its ``printed`` lines."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TASKMQ_URL", "memory://")

    def open_file(name: str, *pages: str) -> dict[str, Any]:
        names = load_file(name, *pages)
        names["sandbox"] = stack.enter_context(Sandbox(stack.enter_context(names["app"])))
        names["printed"] = []
        names["print"] = names["printed"].append
        return names

    with ExitStack() as stack:
        yield open_file
