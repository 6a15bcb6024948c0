"""Check the examples and claims in the README."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
README = (ROOT / "README.md").read_text()


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    """A folder with the README's Python in it as shop.py, and nothing else."""
    (code,) = re.findall(r"```python\n(.*?)```", README, re.DOTALL)
    (tmp_path / "shop.py").write_text(code)
    return tmp_path


def run(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    env = {"PYTHONPATH": str(ROOT)}  # this tree, not the one that the environment has installed
    return subprocess.run(
        [sys.executable, *arguments], cwd=folder, capture_output=True, text=True, timeout=60, check=False, env=env
    )


def test_the_code_works_when_pasted(shop: Path) -> None:
    ran = run(shop, "shop.py")
    assert ran.returncode == 0, ran.stderr
    assert [stderr_line for stderr_line in ran.stderr.splitlines() if "TASKMQ_URL is not set" not in stderr_line] == []
    assert [ran.stdout] == re.findall(r"```text\n(.*?)```", README, re.DOTALL)


def test_shell_commands_work(shop: Path) -> None:
    (writes,) = re.findall(r"^    (printf .*)$", README, re.MULTILINE)
    subprocess.run(writes, shell=True, cwd=shop, check=True)
    lines = re.findall(r"^    \.venv/bin/taskmq ((?!worker).*)$", README, re.MULTILINE)
    assert len(lines) == 4
    for line in lines:
        ran = run(shop, "-m", "taskmq", *shlex.split(line))
        stderr_lines = [
            stderr_line for stderr_line in ran.stderr.splitlines() if "TASKMQ_URL is not set" not in stderr_line
        ]
        assert (ran.returncode, stderr_lines) == (0, []), line


def test_the_make_targets_exist() -> None:
    targets = re.findall(r"^    make (\w+)", README, re.MULTILINE)
    makefile = (ROOT / "Makefile").read_text()
    assert targets == ["demo", "test"]
    assert all(re.search(rf"^{target}:", makefile, re.MULTILINE) for target in targets)


def test_links_resolve() -> None:
    links = re.findall(r"\]\(([^)#]+)", README)
    assert len(links) > 30
    assert [link for link in links if not (ROOT / link).exists()] == []
