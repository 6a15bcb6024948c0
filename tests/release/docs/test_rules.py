"""The rules that keep the manual free of fine print. docs/development/writing.md lists them."""

import re
from pathlib import Path

import pytest

from tests.release.docs import pages
from tests.system.torture.faults import FAULTS
from tests.system.torture.incidents import INCIDENTS
from tests.system.torture.workloads import WORKLOADS

ROOT = Path(__file__).parents[3]
PAGES = {"README.md": ROOT / "README.md", **pages.PAGES}
MARKDOWN = {name: path.read_text() for name, path in PAGES.items()}
LIMITS = dict(re.findall(r"^### (.+?)\n(.*?)(?=^##|\Z)", MARKDOWN["guarantees.md"], re.MULTILINE | re.DOTALL))
OLD_VERSION = re.compile(
    r"(?<![\w.\"/-])(?:0\.1|1\.[0-6])(?:\.0)?(?![\w\"%)]|\.\d| (?:s|ms|×) | link credit)"
    r"|\b(?:older|earlier|previous) (?:taskmq )?(?:releases?|versions|workers?|producers?|servers?|process(?:es)?)\b"
)
MEASUREMENT = re.compile(
    r"(?:shared|busy|EPYC) cores|medians? of|best of \w+ runs|\d µs|\d ×(?! [\d(\w])|times as fast"
    r"|\d% (?:more|fewer|less|faster|slower)"
)


def find_in_pages(pattern: re.Pattern[str], *exempt_pages: str) -> list[tuple[str, str]]:
    """Return the matches outside code blocks, each with the name of its page."""
    prose = {name: re.sub(r"```.*?```", "", text, flags=re.DOTALL) for name, text in MARKDOWN.items()}
    return [(name, match) for name in sorted(prose.keys() - {*exempt_pages}) for match in pattern.findall(prose[name])]


@pytest.mark.parametrize("title", LIMITS)
def test_known_limit_has_a_reason_and_a_guide_links_to_it(title: str) -> None:
    assert "**Reason:** " in LIMITS[title]
    anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
    assert any(f"guarantees.md#{anchor})" in text for text in MARKDOWN.values())


def test_old_versions_appear_only_on_the_upgrade_page() -> None:
    assert OLD_VERSION.findall("Version 1.0 and 0.1.0, unlike older workers.") == ["1.0", "0.1.0", "older workers"]
    assert find_in_pages(OLD_VERSION, "upgrade.md", "benchmarks.md") == []  # the latter names other libraries' versions


def test_measurements_appear_only_on_the_benchmarks_page() -> None:
    assert MEASUREMENT.search((ROOT / "bench/results.md").read_text())
    assert find_in_pages(MEASUREMENT, "benchmarks.md") == []


def test_linked_checks_exist() -> None:
    links, folder = re.findall(r"\[`(\w+)`\]\((\S+\.py)\)", MARKDOWN["tests.md"]), PAGES["tests.md"].parent
    assert len(links) > 5
    assert [check for check, path in links if f"def {check}(" not in (folder / path).read_text()] == []


def test_each_promise_has_a_check() -> None:
    promises = re.findall(r"^\* \*\*(.+?)\.\*\*", MARKDOWN["guarantees.md"], re.MULTILINE)
    table = MARKDOWN["tests.md"].partition("## The checks of each promise")[2].partition("\n## ")[0]
    _, _, *rows = (line.split("|")[1:-1] for line in table.splitlines() if line.startswith("|"))
    assert [promise.strip() for promise, simulation, _, _ in rows if "/simulation/" in simulation] == promises
    torture_names = {name for *_, torture in rows for name in re.findall(r"`(\w+)`", torture)}
    assert torture_names <= {"tasks", *WORKLOADS, *FAULTS}


def test_manual_describes_every_fault() -> None:
    text = MARKDOWN["tests.md"]
    assert [name for name in (*FAULTS, *INCIDENTS, *WORKLOADS) if f"`{name}`" not in text] == []


def test_warnings_use_the_syntax_of_repository_browsers() -> None:
    assert [name for name, text in MARKDOWN.items() if "{warning}" in text or "**Warning" in text] == []


def test_only_the_guarantees_send_users_to_the_specification() -> None:
    user_pages = [name for name, path in PAGES.items() if path.parent.name != "development"]
    assert [name for name in user_pages if "model.md" in MARKDOWN[name]] == ["guarantees.md"]
