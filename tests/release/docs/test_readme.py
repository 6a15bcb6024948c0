"""Check the examples and claims in the README."""

import math
import re
import subprocess
import sys
from pathlib import Path

import pytest

from bench.report.tables import read_cells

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
    assert [ran.stderr.replace(str(shop.resolve()), "…") + ran.stdout] == re.findall(
        r"```text\n(.*?)```", README, re.DOTALL
    )


def test_why_prints_what_the_page_shows(shop: Path) -> None:
    assert run(shop, "shop.py").returncode == 0
    lines = re.findall(r"```console\n(.*?)```", README, re.DOTALL)[0].splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if line.startswith("$ "))
    function = f'taskmq() {{ PYTHONPATH={ROOT} {sys.executable} -m taskmq "$@"; }}'
    command_line = ["bash", "-ec", f"{function}\n{script}"]
    output = subprocess.check_output(command_line, cwd=shop, env={}, stderr=subprocess.STDOUT, text=True)
    assert output.splitlines() == [line for line in lines if not line.startswith("$ ")]


def test_the_make_targets_exist() -> None:
    targets = re.findall(r"^    make (\w+)", README, re.MULTILINE)
    makefile = (ROOT / "Makefile").read_text()
    assert targets == ["demo", "test"]
    assert all(re.search(rf"^{target}:", makefile, re.MULTILINE) for target in targets)


def test_links_resolve() -> None:
    links = re.findall(r"\]\(([^)#]+)", README)
    assert len(links) > 10
    assert [link for link in links if not (ROOT / link).exists()] == []


def test_figures_are_the_published_ones() -> None:
    results = (ROOT / "bench/results.md").read_text()
    cells = read_cells(results, "Highest rates") + read_cells(results, "Floods")
    values = {(cell.row, cell.column): cell.value for cell in cells}
    rate = values["plain tasks: highest throughput", "Redis"]
    wait = max(value for (row, column), value in values.items() if "longest wait" in row and column == "PostgreSQL")
    assert f"about {round(rate, -2):,.0f} tasks a second" in README
    assert f"under {math.ceil(wait * 10) / 10} s" in README
