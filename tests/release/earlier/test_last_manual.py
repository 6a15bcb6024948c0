"""A reader who follows the walk-throughs of the last release's manual gets the same output from the checkout."""

import tempfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.release.docs.pages import PAGES
from tests.release.docs.walkthrough.following import follow_page
from tests.release.docs.walkthrough.parsing import Action, is_walkthrough, parse_page
from tests.release.docs.walkthrough.reader import FILE_ACTIONS
from tests.release.earlier.commits import LAST_RELEASE
from tests.release.earlier.upgrade import extract


class Difference(NamedTuple):
    """Text of a page that the checkout needs or prints in another form."""

    page: str
    old_text: str
    new_text: str
    reason: str


DIFFERENCES: list[Difference] = []
"""The exceptions. A reason names a breaking change in the changelog, or says that only a message's wording differs."""


def read_released_pages() -> dict[str, str]:
    """Return the text of each page of the last release by name, or nothing if git does not have the release."""
    with tempfile.TemporaryDirectory() as folder:
        try:
            extract(LAST_RELEASE, Path(folder), "docs/*.md")
        except LookupError:
            return {}
        return {path.name: path.read_text() for path in Path(folder).rglob("*.md")}


RELEASED_PAGES = read_released_pages()


def actions_of(name: str, pages: Mapping[str, str]) -> Iterator[Action]:
    """Yield the actions of a page, with the files that it takes from other pages of the same manual."""
    for action in parse_page(pages[name]):
        if action.kind == "files":
            other_actions = parse_page(pages[f"{action.source}.md"])
            yield from (other._replace(position=0) for other in other_actions if other.kind in FILE_ACTIONS)
        else:
            yield action._replace(position=0)


@pytest.fixture(scope="module")
def expected_pages() -> dict[str, str]:
    pages = dict(RELEASED_PAGES)
    for page, old_text, new_text, _ in DIFFERENCES:
        assert pages[page].count(old_text) == 1, f"{page} of {LAST_RELEASE} must have this text once: {old_text}"
        pages[page] = pages[page].replace(old_text, new_text)
    return pages


@pytest.fixture(scope="module")
def current_pages() -> dict[str, str]:
    return {name: path.read_text() for name, path in PAGES.items()}


@pytest.mark.parametrize("name", sorted(name for name, text in RELEASED_PAGES.items() if is_walkthrough(text)))
def test_released_page_prints_what_it_shows(name, expected_pages, current_pages, tmp_path):
    """If today's page begins with the same actions and outputs, ``test_walkthroughs.py`` already performs them."""
    actions = list(actions_of(name, expected_pages))
    assert actions
    if name not in current_pages or list(actions_of(name, current_pages))[: len(actions)] != actions:
        follow_page(name, actions, tmp_path, namespace="released")
