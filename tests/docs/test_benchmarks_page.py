"""The page that ``make bench`` writes, without measuring anything."""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from bench.page import QUESTIONS, Question, answer, run, with_part
from bench.stores import NAMES


@pytest.mark.parametrize("command", [command for question in QUESTIONS for command in question.commands])
def test_every_command_of_the_page_exists(command: str) -> None:
    """Each command is a script of ``bench`` with stores that it knows and a size."""
    script, *stores, size = command.split()
    assert find_spec(f"bench.{script}")
    assert set(stores) <= set(NAMES)
    assert int(size)


def test_a_command_that_fails_is_named_on_the_page() -> None:
    """A question whose command fails says which one, and why."""
    page = answer(Question("How far?", "", ["nowhere 1"]), list(run("nowhere 1")))
    assert "* `python -m bench.nowhere 1` failed: " in page
    assert "No module named bench.nowhere" in page


def test_updating_one_section_preserves_others() -> None:
    """A new part takes the place of the one with its heading, and nothing else changes."""
    page = "# All\n\n## One\n\nold\n\n## One more\n\nkept\n"
    assert with_part(page, "## One\n\nnew\n") == page.replace("old", "new")
