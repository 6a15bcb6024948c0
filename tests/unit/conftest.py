"""The example project for Django, which a process can set up only once."""

from collections.abc import Iterator
from importlib import import_module
from typing import Any

import pytest


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Set up the example with a separate database."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("DATABASE", str(tmp_path_factory.mktemp("site") / "shop.db"))
        patch.delenv("TASKMQ_URL", raising=False)
        example = import_module("examples.with_django")
        from django.core.management import call_command
        from django.db import connections

        call_command("migrate", verbosity=0)
        yield example
        connections.close_all()
