"""The manual: ``make docs`` builds it into build/manual."""

import re
import sys
from pathlib import Path
from typing import Any

from sphinx.application import Sphinx

import taskmq

sys.path.insert(0, str(Path(__file__).parent))

from store import tables  # the module beside this one

project = "taskmq"
release = taskmq.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
exclude_patterns = ["README.md"]
html_theme = "furo"
html_title = "taskmq"
html_copy_source = False
html_show_copyright = False
myst_heading_anchors = 4  # links to headings, as on the pages of a repository
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_member_order = "bysource"


ENTRY = re.compile(r"(``\w+``(?:(?:, | and )``\w+``)*)\s+(.*)")


def setup(app: Sphinx) -> None:
    """What the pages and the docstrings need beyond their Markdown and reStructuredText."""
    app.connect("source-read", fill_in)
    app.connect("autodoc-process-docstring", make_lists)


def fill_in(app: Sphinx, page: str, source: list[str]) -> None:
    """Put what lies in the stores into its page, where a comment names the table."""
    if page == "store":
        for name, table in tables().items():
            source[0] = source[0].replace(f"<!-- {name} -->", table)


def make_lists(app: Sphinx, kind: str, name: str, what: Any, options: Any, lines: list[str]) -> None:
    """Make a list of each block of names with their meanings in a second column."""
    blocks = "\n".join(lines).split("\n\n")
    for i, block in enumerate(blocks):
        if ENTRY.match(block) and "``  " in block:
            entries = (ENTRY.fullmatch(line) or line.strip() for line in block.splitlines())
            blocks[i] = "\n".join(f"  {one}" if isinstance(one, str) else f"* {one[1]}: {one[2]}" for one in entries)
    lines[:] = "\n\n".join(blocks).splitlines()
