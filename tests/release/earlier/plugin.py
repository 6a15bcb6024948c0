"""The pytest plugin for a release's tests. It marks those in ``expected_failures.txt``."""

import os
import signal
import sys
from fnmatch import fnmatchcase
from pathlib import Path

import pytest


def pytest_configure() -> None:
    """Restore SIGINT, which a background job ignores. The workers that tests start would inherit that."""
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(autouse=True)
def _discard_closed_django_apps() -> None:
    """Django's backend keeps one app for each set of options, so a test could get the app that another has closed."""
    apps = getattr(sys.modules.get("taskmq.django.backend"), "_apps", {})
    for key in [key for key, app in apps.items() if app._closed]:
        del apps[key]


def expected_failures(release: str) -> dict[str, str]:
    """Return the reason for each test of a release that must fail, by a pattern for the test's name."""
    reasons, reason = {}, ""
    for line in Path(__file__).with_name("expected_failures.txt").read_text().splitlines():
        if line.startswith(" "):
            name, *releases = line.split()
            if release in releases:
                reasons[name] = reason
        elif line and not line.startswith("#"):
            reason = line
    return reasons


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    reasons = expected_failures(os.environ["TASKMQ_TESTED_RELEASE"])
    for item in items:
        for pattern, reason in reasons.items():
            if fnmatchcase(item.name, pattern):
                item.add_marker(pytest.mark.xfail(reason=reason, strict=True))
