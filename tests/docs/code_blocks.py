"""Read the code blocks of a page."""

from __future__ import annotations

import re

from tests.docs.pages import PAGES


def page_text(name: str) -> str:
    return PAGES[f"{name}.md"].read_text()


def blocks(name: str, language: str) -> list[str]:
    """What a page shows in this language."""
    return re.findall(rf"```{language}\n(.*?)```", page_text(name), re.DOTALL)
