"""Read the code blocks of a page."""

import re
from typing import Any

from tests.release.docs.pages import PAGES
from tests.release.docs.walkthrough.parsing import apply_diff, parse_page


def page_text(name: str) -> str:
    return PAGES[f"{name}.md"].read_text()


def blocks(name: str, language: str) -> list[str]:
    """What a page shows in this language."""
    return re.findall(rf"```{language}\n(.*?)```", page_text(name), re.DOTALL)


def load_file(name: str, *pages: str) -> dict[str, Any]:
    """Run a file as the reader of these walk-throughs has it at the end, and return its names."""
    source = ""
    for action in (action for page in pages for action in parse_page(page_text(page))):
        if action.file_name == name:
            source = apply_diff(source, action.source) if action.kind == "diff" else f"{source}\n{action.source}"
    names = {"__name__": name.removesuffix(".py")}
    exec(compile(source, name, "exec", dont_inherit=True), names)
    return names
