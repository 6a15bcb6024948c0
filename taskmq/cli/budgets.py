"""The option ``--since`` of the commands that set the budgets of customers."""

from typing import Any

import click

from taskmq._model.queue import budget_since

since_option = click.option(
    "--since", metavar="TIME", help="When one of the budget's fixed periods begins, such as 2027-01-15T09:30:00Z."
)


def with_since(settings: dict[str, Any], name: str, since: str | None) -> dict[str, Any]:
    """Return the settings after applying ``--since`` to the budget with this name."""
    if since is None:
        return settings
    if settings.get(name) is None:
        raise click.UsageError(
            f"--since belongs to a budget: also pass one, as in --{name.replace('_', '-')} 50000/month"
        )
    return settings | {name: budget_since(settings[name], since)}
