"""Find the pages of the manual by name, whichever folder they are in."""

from pathlib import Path

DOCS = Path(__file__).parents[3] / "docs"
PAGES = {path.name: path for path in (*DOCS.glob("*.md"), *DOCS.glob("*/*.md"))}
