"""Run the benchmarks of ``bench/report/sections.py``, and write ``bench/results.md`` and the manual's summary.

A script prints each table cell as a line between ``|``, and each omission as a line that starts with ``!``.
Omissions and failed commands are listed below the table. A run takes 50 to 90 minutes on two cores.

    python -m bench.report.page [--try] [--section TITLE]…

``--try`` uses very few tasks, to check that every script works, and prints the sections instead of writing them.
``--section`` measures only the named sections, and replaces them on the page or adds them to it.

Each finished section is saved in ``build/bench`` until the page is written, so an interrupted run continues when it is
started again. Remove that folder to start from the beginning.
"""

import argparse
import os
import pickle
import platform
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import taskmq
from bench.comparison.others import WAYS
from bench.report import manual
from bench.report.chart import bar_chart
from bench.report.sections import (
    COMPARISON,
    LIMITS,
    METHOD,
    SECTIONS,
    SEPARATE_MEASUREMENTS,
    Section,
)
from bench.report.tables import Cell, format_table
from tests.support.servers import binary
from tests.support.sql_servers import programs

ROOT = Path(__file__).resolve().parents[2]
CHART = ROOT / "bench/results.svg"
SAVED_SECTIONS = ROOT / "build/bench"
COMMAND_TIMEOUT = 900
TRIAL_SIZE = 1000
NARROW_SPREAD = 1.2
NEXT_HEADING, LIMITS_HEADING = "\n## ", "## What limits the speed"


Output = Sequence[Cell | str]
"""The cells of a table, and the sentences about omissions."""

# ── running ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def _is_narrow(spread: str) -> bool:
    """Return whether a range is too narrow to be shown. The lower end has a unit only if the units differ."""
    match = re.match(r"([\d.]+) to ([\d.]+)", spread.replace(",", ""))
    if match is None:
        return False
    low, high = map(float, match.groups())
    is_undecided_ratio = spread.endswith("×") and low < 1 < high
    return high <= NARROW_SPREAD * low and not is_undecided_ratio


def parse(line: str) -> Iterator[Cell | str]:
    """Yield the cell or the omission in a line of a script's output, if it has one."""
    if line.startswith("| "):
        row, column, figure, spread = (word.strip() for word in line.strip().strip("|").split("|"))
        yield Cell(row, column, f"{figure} ({spread})" if spread and not _is_narrow(spread) else figure)
    elif line.startswith("! "):
        yield line[2:].strip()


def run(command: str) -> Iterator[Cell | str]:
    """Run a script, show its output, and yield its cells and omissions."""
    script, *arguments = command.split()
    print(f"== {time.strftime('%H:%M:%S')} python -m bench.{command}", flush=True)
    program = ["timeout", str(COMMAND_TIMEOUT), sys.executable, "-m", f"bench.{script}", *arguments]
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen(program, cwd=ROOT, stdout=subprocess.PIPE, stderr=errors, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                print(line, end="", flush=True)
                yield from parse(line)
        if process.returncode:
            errors.seek(0)
            error = errors.read().strip()
            print(error, flush=True)
            reason = f"timed out after {COMMAND_TIMEOUT} s" if process.returncode == 124 else error.rpartition("\n")[2]
            yield f"`python -m bench.{command}` failed: {reason}"


def measure(section: Section, folder: Path, *, is_repeated: bool = False) -> tuple[Output, float]:
    """Return a section's output and its minutes. Both are saved in a folder, and reused unless it is repeated."""
    path = folder / f"{section.title}.pickle"
    if path.exists() and not is_repeated:
        print(f"== {section.title}: measured on {time.ctime(path.stat().st_mtime)}", flush=True)
    else:
        began = time.monotonic()
        output = [item for command in section.commands for item in run(command)]
        folder.mkdir(parents=True, exist_ok=True)
        path.write_bytes(pickle.dumps((output, (time.monotonic() - began) / 60)))
    output, minutes = pickle.loads(path.read_bytes())
    return output, minutes


def machine() -> str:
    """Describe the processor."""
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"{os.cpu_count()} cores ({model[1] if model else platform.machine()})"


def versions() -> str:
    """List the versions of taskmq, Python and the installed servers."""
    postgres = programs()
    servers = {
        "Redis": binary(),
        "PostgreSQL": postgres and postgres / "postgres",
        "MariaDB": shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin"),
    }
    version_texts = [
        f"taskmq {taskmq.__version__}",
        f"Python {platform.python_version()}",
        f"SQLite {sqlite3.sqlite_version}",
    ]
    for name, program in servers.items():
        if program:
            printed = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
            version_texts.append(f"{name} {re.findall(r'[0-9]+[.][0-9.]*[0-9]', printed)[0]}")
    return ", ".join(version_texts)


# ── writing ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def _cells(output: Output, column: str | None = None) -> list[Cell]:
    return [cell for cell in output if isinstance(cell, Cell) and column in (None, cell.column)]


def section_text(section: Section, output: Output) -> str:
    """Return a section with its table, whose corner names the scripts that measured it."""
    cells = {(cell.row, cell.column): cell.text for cell in _cells(output)}
    rows, columns = (list(dict.fromkeys(key[side] for key in cells)) for side in (0, 1))
    flag = " --durable" if all("--durable" in command for command in section.commands) else ""
    scripts = dict.fromkeys(command.split()[0] + flag for command in section.commands)
    table = [[", ".join(f"`python -m bench.{script}`" for script in scripts), *columns]]
    table += [[row, *(cells.get((row, column), "") for column in columns)] for row in rows]
    omissions = "\n".join(f"* {text}" for text in dict.fromkeys(text for text in output if isinstance(text, str)))
    return "\n\n".join(filter(None, [f"## {section.title}", section.introduction, format_table(table), omissions]))


def page_text(outputs: Mapping[str, Output], minutes: float) -> str:
    """Return the page, given the output of each section by its title."""
    parts = [
        "# All benchmark results",
        "## Method",
        METHOD.format(minutes=minutes, machine=machine(), versions=versions()),
        *(section_text(section, outputs[section.title]) for section in SECTIONS),
        LIMITS_HEADING,
        LIMITS,
        "## Separate measurements",
        SEPARATE_MEASUREMENTS,
    ]
    return "\n\n".join(parts) + "\n"


def with_section(page: str, section: Section, output: Output) -> str:
    """Return the page with a new table for a section. A new section follows the other tables."""
    text = section_text(section, [*output, f"Machine: {machine()}, with taskmq {taskmq.__version__}."])
    before, heading, rest = page.partition(f"## {section.title}\n")
    if not heading:
        return page.replace(LIMITS_HEADING, f"{text}\n\n{LIMITS_HEADING}")
    return f"{before}{text}\n{rest[rest.index(NEXT_HEADING) :]}"


def chart_text(comparison: Output) -> str:
    """Return the chart of the comparison."""
    titles = {WAYS["work"]: "One worker, tasks per second", WAYS["single"]: "Single enqueues per second"}
    return bar_chart(
        {title: {cell.row: cell.value for cell in _cells(comparison, column)} for column, title in titles.items()}
    )


def _with_trial_size(command: str) -> str:
    *arguments, size = command.split()
    return " ".join([*arguments, str(min(int(size), TRIAL_SIZE))])


def main() -> None:
    """Run the sections, then write or print the page."""
    sections = {section.title: section for section in SECTIONS}
    parser = argparse.ArgumentParser(prog="make bench", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--try", dest="trial", action="store_true", help="use very few tasks, and write no files")
    parser.add_argument("--section", action="append", choices=sections, metavar="TITLE", help="measure only this")
    arguments = parser.parse_args()
    if arguments.trial:
        for title in arguments.section or sections:
            output = [item for command in sections[title].commands for item in run(_with_trial_size(command))]
            print(section_text(sections[title], output), flush=True)
    elif arguments.section:
        is_run_unfinished = SAVED_SECTIONS.exists()
        for title in arguments.section:
            output_of_section, _ = measure(sections[title], SAVED_SECTIONS, is_repeated=True)
            text = with_section(manual.RESULTS.read_text(), sections[title], output_of_section)
            _write(text, {title: output_of_section}, keeps_saved_sections=is_run_unfinished)
    else:
        results = {title: measure(section, SAVED_SECTIONS) for title, section in sections.items()}
        outputs = {title: output for title, (output, _) in results.items()}
        _write(page_text(outputs, sum(minutes for _, minutes in results.values())), outputs)


def _write(text: str, outputs: Mapping[str, Output], *, keeps_saved_sections: bool = False) -> None:
    """Write the page, and then what is derived from it, which fails if a figure is missing."""
    manual.RESULTS.write_text(text)
    if COMPARISON.title in outputs:
        CHART.write_text(chart_text(outputs[COMPARISON.title]))
    if not keeps_saved_sections:
        shutil.rmtree(SAVED_SECTIONS)
    manual.PAGE.write_text(manual.page_text(text))


if __name__ == "__main__":
    main()
