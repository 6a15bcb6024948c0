"""The nightly import of examples/reports."""

import os
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


def test_the_import_makes_its_report(tmp_path: Path) -> None:
    environment = {**os.environ, "TASKMQ_URL": f"sqlite:///{tmp_path}/q.db"}

    def run(*arguments: str) -> str:
        command = [sys.executable, "-m", *arguments]
        done = subprocess.run(
            command, cwd=ROOT, env=environment, capture_output=True, text=True, timeout=60, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    report, retry_line = run("examples.reports.app").splitlines()
    assert report == "8 sales, 293.54 EUR"
    assert retry_line.startswith("2 rows were tried again; see: taskmq workflow show ")
    output_lines = run(*retry_line.partition("see: ")[2].split()).splitlines()
    assert "examples.reports.app.report\tSUCCEEDED" in output_lines[-1]
    assert output_lines[-2].startswith("8\t")
