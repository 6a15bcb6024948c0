"""Write to stdout and stderr. Commands print only through this module, so stored text cannot control a terminal."""

from __future__ import annotations

import click

from taskmq._utils.escaping import escape_controls, sanitize


def echo(text: str = "", *, err: bool = False, multiline: bool = False) -> None:
    """Print a line with secrets masked and control characters escaped. ``multiline`` keeps newlines and tabs."""
    click.echo(sanitize(text, multiline=multiline), err=err)


def echo_unmasked(text: str) -> None:
    """Print a line with control characters escaped and nothing masked: JSON, or a secret that the user asked for."""
    click.echo(escape_controls(text))
