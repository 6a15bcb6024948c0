"""Each page that shows a terminal works as a reader follows it, and prints what it shows."""

import re
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from tests.release.docs.pages import PAGES
from tests.release.docs.walkthrough.matching import Outputs
from tests.release.docs.walkthrough.parsing import Action, is_walkthrough, parse_page
from tests.release.docs.walkthrough.reader import Reader
from tests.release.docs.walkthrough.terminals import COLUMNS
from tests.support.node import install_node_packages
from tests.support.rabbitmq_server import rabbitmq_server
from tests.support.sql_servers import postgres_server


def create_empty_schema(name: str = "manual") -> str:
    postgres_server().execute(f"DROP SCHEMA IF EXISTS {name} CASCADE; CREATE SCHEMA {name}")
    return postgres_server().url(name)


WALKTHROUGHS = sorted(name for name, page in PAGES.items() if is_walkthrough(page.read_text()))
SERVERS = {
    "inbox.md": {"postgresql://localhost/shop": lambda: create_empty_schema("manual_inbox")},
    "rabbitmq.md": {"amqp://guest:guest@localhost/": lambda: rabbitmq_server().url()},
    "sql.md": {"postgresql://shop:secret@db.example/shop": create_empty_schema},
}
"""For the pages that need a server, a function that returns the real URL for the one on the page."""
NODE_PACKAGES = {"inbox.md": "pg@8"}
ID, OTHER_ID = "a" * 32, "b" * 32


def follow_page(name: str, actions: Iterable[Action], tmp_path: Path, namespace: str = "manual") -> None:
    """Perform the actions of a page, and raise AssertionError at the first output that differs."""
    replacements = {url: start_server() for url, start_server in SERVERS.get(name, {}).items()}
    if package := NODE_PACKAGES.get(name):
        install_node_packages(tmp_path, package)
    with closing(Reader(tmp_path, replacements=replacements)) as reader:
        if replacements:
            reader.environment["TASKMQ_NAMESPACE"] = namespace  # other tests share the server
        for action in actions:
            output = reader.perform(action)
            assert output is None, f"{action.source}\nThe page shows:\n{action.output}\nThe output is:\n{output}"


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
