"""``taskmq dead``: the released names of the ``taskmq failed`` commands."""

from __future__ import annotations

import click

from taskmq.cli import failed

command = click.Group(
    "dead",
    {"list": failed.list_failed, "show": failed.show, "replay": failed.retry, "purge": failed.delete},
    help="An alias of taskmq failed, in which retry is called replay, and delete is called purge.",
    hidden=True,
)
