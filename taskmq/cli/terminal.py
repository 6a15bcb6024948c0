"""Write to stdout and stderr. Commands print only through this module, so stored text cannot control a terminal."""

from __future__ import annotations

import re

import click

from taskmq._utils.escaping import escape_controls, sanitize


def echo(text: str = "", *, err: bool = False, multiline: bool = False) -> None:
    """Print a line with secrets masked and control characters escaped. ``multiline`` keeps newlines and tabs."""
    click.echo(sanitize(text, multiline=multiline), err=err)


def echo_unmasked(text: str) -> None:
    """Print a line with control characters escaped and nothing masked: JSON, or a secret that the user asked for."""
    click.echo(escape_controls(text))


def with_program_name(advice: str) -> str:
    """Return advice whose commands begin as the current one did, such as ``manage.py taskmq`` in a Django project."""
    context = click.get_current_context(silent=True)
    root = None if context is None else context.find_root()
    if root is None or not isinstance(root.command, click.Group) or not (root.info_name or "").endswith(".py taskmq"):
        return advice
    command_names = "|".join(root.command.list_commands(root))
    command = rf"(?<!\.py )\btaskmq ({command_names})\b(?: module:app)?"  # manage.py knows the app
    return re.sub(command, lambda match: f"{root.info_name} {match[1]}", advice)
