"""A project in a temporary folder, and the command line run in it."""

import os
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq.cli.main import cli
from tests.unit.cli.project import SHOP, Ran, Taskmq


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to an empty working directory, and unset taskmq's environment variables."""
    for name in [name for name in os.environ if name.startswith("TASKMQ_")]:
        monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])
    return tmp_path


def forget_modules(folder: Path) -> None:
    """Unload the folder's modules, so that the next import reads their files again."""
    for name, module in list(sys.modules.items()):
        if (getattr(module, "__file__", None) or "").startswith(str(folder)):
            del sys.modules[name]


@pytest.fixture
def taskmq(project: Path) -> Taskmq:
    """Return a function that runs a command in this process. Each call imports the project again."""

    def run(*arguments: str, stdin: bytes | str | None = None) -> Ran:
        forget_modules(project)
        result = CliRunner().invoke(cli, list(arguments), input=stdin, prog_name="taskmq")
        return Ran(result.exit_code, result.stdout, result.stderr)

    return run


@pytest.fixture
def shop(project: Path) -> Path:
    """Create a project with three handlers on SQLite: shop.send, shop.record and shop.note."""
    (project / "shop.py").write_text(SHOP)
    return project
