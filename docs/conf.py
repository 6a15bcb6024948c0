"""The Sphinx configuration of the manual. ``make docs`` builds it into build/manual."""

import gc
import re
import sys
from pathlib import Path
from typing import Any

from sphinx.application import Sphinx

import taskmq

sys.path.insert(0, str(Path(__file__).parent))

from commands import reference
from option_entries import describe_options, link_classes
from store import tables

gc.set_threshold(100_000)  # Sphinx keeps millions of nodes, which the default threshold scans again and again

project = "taskmq"
release = taskmq.__version__
extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon"]
exclude_patterns = ["README.md"]
html_theme = "furo"
pygments_style = "default"  # the theme's own style does not colour the added lines of a diff
html_static_path = ["static"]
html_css_files = ["manual.css"]
html_title = "taskmq"
html_copy_source = False
html_show_copyright = False
myst_heading_anchors = 4  # links to headings, as on the pages of a repository
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented"
autodoc_member_order = "bysource"
# These members were released without an underscore, so they keep working, but only taskmq itself needs them.
_INTERNAL_MEMBERS = (Path(__file__).parent / "reference/api/internal-members.txt").read_text().split()
autodoc_default_options = {"exclude-members": ",".join(_INTERNAL_MEMBERS)}


ENTRY = re.compile(r"(``\w+``(?:(?:, | and )``\w+``)*)\s+(.*)")
API_LINK = re.compile(r"\[`([^`]+)`\]\([\w./]*api/\w+\.md#(taskmq\.[\w.]+)\)")
GENERATED_NOTE = "*This page is generated from the source. To read it, run `make docs`.*"
WARNING_BOX = re.compile(r"^> \[!WARNING\]\n((?:>.*\n)+)", re.MULTILINE)


def setup(app: Sphinx) -> None:
    """Register the steps that generate pages and format docstrings."""
    app.connect("source-read", fill_in)
    app.connect("source-read", convert_warnings)
    app.connect("source-read", convert_links)
    app.connect("autodoc-process-docstring", describe_options, priority=400)  # before napoleon converts "Args:"
    app.connect("autodoc-process-docstring", make_lists)
    app.connect("autodoc-process-docstring", link_classes)


def fill_in(app: Sphinx, page: str, source: list[str]) -> None:
    """Replace the placeholder comments of a page with generated text."""
    source[0] = source[0].replace(GENERATED_NOTE, "")
    if page == "reference/commands":
        source[0] = source[0].replace("<!-- commands -->", reference())
    if page == "development/store":
        for name, table in tables().items():
            source[0] = source[0].replace(f"<!-- {name} -->", table)


def convert_warnings(app: Sphinx, page: str, source: list[str]) -> None:
    """Convert the warning boxes that repository browsers render to Sphinx's directive."""

    def build_directive(box: re.Match[str]) -> str:
        body = re.sub(r"^> ?", "", box[1], flags=re.MULTILINE)
        return f"````{{warning}}\n{body}````\n"

    source[0] = WARNING_BOX.sub(build_directive, source[0])


def convert_links(app: Sphinx, page: str, source: list[str]) -> None:
    """Convert the links that are written for repository browsers: those to API objects and to benchmark results."""
    source[0] = source[0].replace("](../../bench/results.md", "](../development/measurements.md")
    source[0] = API_LINK.sub(r"{any}`\1 <\2>`", source[0])


def make_lists(app: Sphinx, kind: str, name: str, what: Any, options: Any, lines: list[str]) -> None:
    """Make a list of each block of names with their meanings in a second column."""
    blocks = "\n".join(lines).split("\n\n")
    for i, block in enumerate(blocks):
        if ENTRY.match(block) and "``  " in block:
            entries = (ENTRY.fullmatch(line) or line.strip() for line in block.splitlines())
            blocks[i] = "\n".join(f"  {one}" if isinstance(one, str) else f"* {one[1]}: {one[2]}" for one in entries)
    lines[:] = "\n\n".join(blocks).splitlines()
