"""Each page that shows a terminal works as a reader follows it, and prints what it shows."""

import re
from pathlib import Path

import pytest

from tests.release.docs.pages import PAGES
from tests.release.docs.walkthrough.following import follow_page
from tests.release.docs.walkthrough.matching import Outputs
from tests.release.docs.walkthrough.parsing import is_walkthrough, parse_page
from tests.release.docs.walkthrough.terminals import COLUMNS

WALKTHROUGHS = sorted(name for name, page in PAGES.items() if is_walkthrough(page.read_text()))
ID, OTHER_ID = "a" * 32, "b" * 32


@pytest.mark.parametrize("name", WALKTHROUGHS)
def test_page_prints_what_it_shows(name: str, tmp_path: Path) -> None:
    follow_page(name, parse_page(PAGES[name].read_text()), tmp_path)


@pytest.mark.parametrize("name", sorted(PAGES))
def test_code_fits_the_page(name: str) -> None:
    code = "".join(
        re.findall(r"^```(?:python|pycon|diff)\n(.*?)^```$", PAGES[name].read_text(), re.DOTALL | re.MULTILINE)
    )
    assert [line for line in code.splitlines() if len(line) > COLUMNS] == []


@pytest.mark.parametrize(
    ("shown_text", "real", "is_equal"),
    [
        ("queued  3\nat 2027-01-04 12:00:00, 5 s ago", "queued 3 at 2028-02-05 13:01:02, 0.4 s ago", True),
        ("queued 3", "queued 4", False),
        ("queued 3", "queued 3\nwarning", False),
        ("first\n…\nlast", "first\nsecond\nlast", True),
        (f"{ID} {ID}", f"{OTHER_ID} {OTHER_ID}", True),
        (f"{ID} {ID}", f"{OTHER_ID} {ID}", False),
    ],
)
def test_only_ids_times_and_omissions_may_differ(shown_text: str, real: str, is_equal: bool) -> None:
    assert Outputs().match(shown_text, real) == is_equal
