"""``manage.py taskmq``: run taskmq's command line for the app of ``TASKS``, with Django set up."""

from __future__ import annotations

import argparse
import os
from typing import Any

from django.core.management.base import BaseCommand

from taskmq._utils.commands import DJANGO_PROGRAM
from taskmq.cli.errors import OWN_PROCESS
from taskmq.cli.main import cli


class Command(BaseCommand):  # type: ignore[misc]  # Django has no types
    """``manage.py taskmq worker``, ``manage.py taskmq status``, and so on."""

    help = (
        "Run a taskmq command (worker, status, why, dead, …) for the app of TASKS. Omit the command to list them all."
    )

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Pass all arguments through to taskmq."""
        parser.add_argument("arguments", nargs=argparse.REMAINDER, metavar="COMMAND …")

    def handle(self, *, arguments: list[str], **_: Any) -> None:
        """Run the command, which exits the process with its exit code."""
        os.environ["TASKMQ_APP"] = "taskmq.django.worker"
        cli(arguments, prog_name=DJANGO_PROGRAM, obj=OWN_PROCESS)
