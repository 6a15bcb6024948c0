"""The claim that docs/development/internals.md follows changes the rows as the page shows."""

import re
import sqlite3
from contextlib import closing

from taskmq import App
from taskmq._stores.base import Claim
from tests.release.docs.code_blocks import page_text

TURN = 2**24


def describe_tag(tag: int) -> str:
    return f"tag `{tag // TURN}U+{tag % TURN}`".replace("`1U", "`U") if tag else "no tag"


def describe_rows(connection: sqlite3.Connection) -> list[str]:
    flows = connection.execute("SELECT tag, hseq, n_run FROM taskmq_flows ORDER BY code")
    tasks = connection.execute("SELECT state, epoch FROM taskmq_tasks ORDER BY seq")
    return [
        *(f"{describe_tag(tag)}, head {head or 'none'}, running {count}" for tag, head, count in flows),
        *(f"{'running' if state == 2 else 'ready'}, epoch {epoch}" for state, epoch in tasks),
    ]


def test_rows_before_and_after_the_claim(tmp_path) -> None:
    path = tmp_path / "tasks.db"
    with App(f"sqlite:///{path}?synchronous=off") as app:
        for customer in ("acme", "acme", "bolt"):
            app.ref("export", partition=customer).enqueue()
        with closing(sqlite3.connect(path)) as connection:
            rows_before = describe_rows(connection)
            app.store.claim(Claim(queues=["default"], limit=2, worker="w"))
            rows_after = describe_rows(connection)
    shown_rows = re.findall(r"^\| (?:flow `\w+`|task \d) \| (.+) \| (.+) \|$", page_text("internals"), re.MULTILINE)
    assert shown_rows == list(zip(rows_before, rows_after, strict=True))
