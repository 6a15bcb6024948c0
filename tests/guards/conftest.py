"""Correct programs that an obvious change of taskmq would break. Each test checks only the program's own effects.

Before you change a behaviour, add the nearest correct program that the change could break. Never adapt a guard to a
change: if one fails, users' programs fail too.
"""

import sys
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from taskmq import App
from taskmq.cli.main import cli


@pytest.fixture
def import_rows(app: App, tmp_path, monkeypatch):
    """Return a function that runs ``taskmq enqueue --from`` for the app, with these lines, and returns its output."""
    monkeypatch.setitem(sys.modules, "guarded_shop", SimpleNamespace(app=app))
    monkeypatch.setattr(sys, "path", [*sys.path])

    def run(handler: str, *lines: str) -> str:
        (path := tmp_path / "rows.csv").write_text("\n".join(lines))
        result = CliRunner().invoke(cli, ["enqueue", handler, "--from", str(path), "--app", "guarded_shop:app"])
        assert result.exit_code == 0, result.output
        return result.output

    return run
