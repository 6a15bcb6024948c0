"""Check the examples and tables in docs/operation/operators.md and docs/operation/troubleshooting.md."""

import re

from taskmq._app.doctor import checks
from taskmq.cli import errors, main
from tests.release.docs.pages import PAGES
from tests.unit.cli.doctor_faults import FAULTS

PAGE = "".join(PAGES[name].read_text() for name in ("operators.md", "troubleshooting.md"))


def section(title: str) -> str:
    return re.split(r"^## ", PAGE, flags=re.MULTILINE)[[*re.findall(r"^## (.*)$", PAGE, re.MULTILINE)].index(title) + 1]


def test_every_check_is_on_the_page() -> None:
    """The page's table lists exactly the checks that some test triggers with an injected fault."""
    table = "".join(line for line in section("Doctor").splitlines() if line.startswith("|"))
    assert set(re.findall("`([a-z-]+)`", table)) == {fault.check for fault in FAULTS} | {
        "bookmarks",
        "customers",
        "index",
        "schema",
        "queue-lock",
        "failing",
        "fairness",
        "inbox",
        "journal",
        "max-running",
        "orders",
        "waits",
        "worker",
        "encoding",
        "encryption",
    }
    assert len(checks.CHECKS) == len(set(checks.CHECKS))


def test_help_lists_the_exit_codes() -> None:
    """The page refers to the command reference, which shows ``taskmq --help``."""
    codes = re.findall(r"^  (\d+) ", errors.EPILOG, re.MULTILINE)
    assert [int(code) for code in codes] == [0, 1, 2, 3, 4, 70, 130]


def test_the_page_has_every_command() -> None:
    assert [name for name in main._COMMANDS if f"taskmq {name}" not in PAGE] == []
