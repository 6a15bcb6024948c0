"""Generate the command reference from the help texts of the command line."""

from collections.abc import Iterator

import click

from taskmq.cli.main import cli

WIDTH = 100


def reference() -> str:
    """Return a Markdown section for each command and subcommand."""
    return "\n\n".join(_sections(cli, click.Context(cli, info_name="taskmq", terminal_width=WIDTH)))


def _sections(command: click.Command, context: click.Context) -> Iterator[str]:
    level = "#" * min(max(len(context.command_path.split()), 2), 3)
    yield f"{level} {context.command_path}\n\n```text\n{command.get_help(context)}\n```"
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            child = command.get_command(context, name)
            if child is not None and not child.hidden:
                yield from _sections(child, click.Context(child, info_name=name, parent=context))
