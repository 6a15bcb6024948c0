"""The nightly import of examples/reports."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]


def test_the_import_makes_its_report(tmp_path: Path) -> None:
    environment = {**os.environ, "TASKMQ_URL": f"sqlite:///{tmp_path}/q.db"}

    def run(*words: str) -> str:
        command = [sys.executable, "-m", *words]
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    report, again = run("examples.reports.app").splitlines()
    assert report == "8 sales, 293.54 EUR"
    assert again.startswith("2 rows were tried again; see: taskmq workflow show ")
    shown = run(*again.partition("see: ")[2].split()).splitlines()
    assert "examples.reports.app.report\tSUCCEEDED" in shown[-1]
    assert shown[-2].startswith("8\t")
