"""The browser of the dashboard's tests and pictures."""

import shutil

from tests.support.servers import skip_without

PROGRAM = "chromium-headless-shell"
"""Chromium without its user interface, which would more than double the CPU time of the tests."""


def chromium_program() -> str:
    """Return the path of the browser."""
    return shutil.which(PROGRAM) or skip_without(PROGRAM, f"apt-get install {PROGRAM}")
