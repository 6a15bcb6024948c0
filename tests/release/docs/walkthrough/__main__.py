"""Follow pages, and print each real output that differs: ``python -m tests.release.docs.walkthrough PAGE…``."""

import argparse
import sys
import tempfile
from contextlib import closing
from pathlib import Path

from tests.release.docs.pages import PAGES
from tests.release.docs.walkthrough.parsing import parse_page
from tests.release.docs.walkthrough.reader import Reader


def follow(page: Path, *, timeout: float, fill: bool, url: str | None) -> int:
    """Follow a page to its end, and return the number of outputs that differ."""
    text, differences = page.read_text(), []
    with tempfile.TemporaryDirectory() as folder, closing(Reader(Path(folder), timeout=timeout)) as reader:
        reader.environment |= {"TASKMQ_URL": url} if url else {}
        for action in parse_page(text):
            if (output := reader.perform(action)) is not None:
                sys.stdout.write(f"{page.name}: {action.source.strip()}\n{output[-3000:]}\n")
                differences.append((action, output))
    for action, output in reversed(differences if fill else []):
        if action.kind in ("command", "python") and not action.output:
            text = text[: action.position] + output + text[action.position :]
    if fill:
        page.write_text(text)
    return len(differences)


parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("pages", nargs="+", help="names without .md")
parser.add_argument("--timeout", type=float, default=5, help="seconds for which a read-only command is repeated")
parser.add_argument("--fill", action="store_true", help="write the real output under each command that shows none")
parser.add_argument("--url", help="the store, instead of a new SQLite file")
options = parser.parse_args()
pages = [PAGES[f"{name}.md"] for name in options.pages]
sys.exit(sum(follow(page, timeout=options.timeout, fill=options.fill, url=options.url) for page in pages) > 0)
