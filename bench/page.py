"""Asks the questions of ``docs/benchmarks.md`` and writes the page, so that nobody copies figures.

Each question has commands that answer it: scripts of this folder with a store and a size, which are chosen so that all
together take about an hour on two cores. What a script prints between ``|`` is a cell of the question's table; what
fails, or is left out (``!``), is named below it. What taskmq cannot do well stands at the end, in words.

    python -m bench.page [--try | SCRIPT …]

``--try``: with next to no tasks, to see whether everything works; prints the page. With names of scripts only their
questions are asked again, and each new answer says when and where it was measured.
"""

from __future__ import annotations

import os
import platform
import re
import shutil
import sqlite3
import subprocess
import sys
import tempfile
import textwrap
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from bench.stores import STORES
from tests.support.servers import binary
from tests.support.sql_servers import programs

ROOT = Path(__file__).resolve().parent.parent
PAGE = ROOT / "docs/benchmarks.md"
TIMEOUT = 900
"""Seconds of a command."""


class Question(NamedTuple):
    """What users ask, what they must know to read the answer, and the commands that give it."""

    title: str
    about: str
    commands: Sequence[str]


def stores(script: str, size: int, mariadb: int) -> list[str]:
    """A command for each store; MariaDB, which takes much longer for the same, has a size of its own."""
    return [f"{script} {store} {mariadb if store == 'mariadb' else size}" for store in STORES]


QUESTIONS = (
    Question(
        "How fast can I publish?",
        "Tasks with 100 bytes of arguments, from one process. A file is imported by `taskmq enqueue --from`.",
        [*stores("publish", 1000, 500), *stores("import_rows", 50_000, 10_000)],
    ),
    Question(
        "How fast does a worker work?",
        "Tasks a second whose handler does nothing: what is left is taskmq and the store.",
        stores("worker", 20_000, 4_000),
    ),
    Question(
        "How long until a task starts?",
        "From before `enqueue()` to the handler's first line, in another process. The flood keeps eight threads busy.",
        [*stores("start", 150, 150), "start rabbitmq 150"],
    ),
    Question(
        "Do a million tasks slow it down?",
        "Ten tasks are published, claimed and settled. The full store has a million tasks (MariaDB: 200,000): ready, "
        "in partitions of their own, due later. The empty one has a thousand.",
        stores("scale", 1_000_000, 200_000),
    ),
    Question(
        "Do 10,000 queues slow it down?",
        "The large store has a million tasks that wait and a million that have ended (MariaDB: 200,000 each) in 10,000 "
        "queues. The small one has a thousand of each in ten, which stand in for the 2,000.",
        stores("sizes", 1_000_000, 200_000),
    ),
    Question(
        "Does it matter what a worker's 2,000 queues hold?",
        "A claim of ten, while fifty tasks run. Scattered queues were created in turn with busy ones of other workers.",
        stores("crowds", 2000, 2000),
    ),
    Question(
        "What does strict order cost?",
        "The same worker as above. In a partition each task waits until the end of the one ahead of it is stored.",
        stores("ordered", 10_000, 3_000),
    ),
    Question(
        "What does a batch handler gain in an ordered partition?",
        "One worker in the measuring process, with handlers that do nothing.",
        ["batches memory 20000", *stores("batches", 10_000, 5_000)],
    ),
    Question(
        "What do workflows and schedules cost?",
        "A workflow here is a batch of steps with a callback that starts when the last of them has ended.",
        [*stores("workflows", 5_000, 2_000), *stores("schedules", 2_000, 1_000)],
    ),
    Question(
        "What do long tasks cost?",
        "`python -m bench.long_tasks dbos` compares tasks of ten checkpoints with DBOS.",
        stores("long_tasks", 1_000_000, 100_000),
    ),
    Question(
        "What does the dashboard cost?",
        "Each page after the first, among a million tasks that wait and a million that have ended.",
        [f"dashboard {store} 1000000" for store in ("sqlite", "postgresql", "redis")],
    ),
    Question(
        "What does Redis Cluster cost?",
        "Three masters and twelve queues, beside one server; all of them share this machine's cores.",
        ["cluster 6000"],
    ),
    Question(
        "What does the server cost?",
        "Over HTTP and WebSocket, beside the library alone on the same database.",
        ["server sqlite 2", "server postgresql 2"],
    ),
    Question(
        "What do many applications cost one another?",
        "A light application sends 50 tasks a second while another one floods the server; alone, the flood goes to "
        "another server of this machine, so that the cores are as busy. Workers that are spread over two servers claim "
        "from one queue, one task at a time.",
        ["tenants sqlite 1000000", "tenants postgresql 1000000"],
    ),
    Question(
        "How much memory does it need?",
        "Of SQLite, PostgreSQL and MariaDB a waiting task takes room on the disk.",
        stores("memory", 50_000, 10_000),
    ),
    Question(
        "How does it compare with other libraries?",
        "Tasks a second of each, and how many times as fast taskmq is. On SQLite only the last column waits for the "
        "disk; in the others `synchronous` is NORMAL, for huey OFF. On RabbitMQ both use quorum queues and confirmed "
        "publishes.",
        ["others redis 10000", "others sqlite 5000", "others postgresql 20000", "others rabbitmq 20000"],
    ),
)
LEGEND = """\
A figure is the median of some rounds, with the lowest and the highest in brackets; of single waits, with the 1st and
the 99th percentile. *0.97 ×* is the ratio to what the row names after "beside", which was measured in turns with it.
In the corner of each table is its command, which also takes the names of stores, and a size."""
LIMITS = """\
* SQLite: a lone `enqueue()` waits for the disk, and one process writes at a time, so more workers on a file add little.
* PostgreSQL and MariaDB: a claim from thousands of queues reads their rows and those of all queues created in between.
  It costs as much as a look into every queue while dozens of them hold tasks more urgent than those it takes, while a
  thousand tasks of the database are due and wait for housekeeping, or beside a long write transaction on PostgreSQL.
* Each queue with a rate or a limit adds to the cost of a claim, as does each queue of a claim that names handlers.
* MariaDB plans every statement anew, and has no notices: an idle worker asks every 40 ms whether there is work.
* Redis Cluster: a claim runs a script for each queue that it takes from. Give a worker few queues.
* Redis: when hundreds of thousands of tasks fall due in one moment, single scripts hold the server for up to 10 ms.
* Redis with `?lua=off`: claims from one queue undo each other's work, so several processes are no faster than one.
* `max_running`: tasks that are claimed one by one pass the queue's lock one by one.
* An urgent task waits until a thread is free: there is no way to interrupt what runs.
* Server: an application has one claim at a time in the database, and a node takes 128 connections. Claim in batches.
"""


# ── running ──────────────────────────────────────────────────────────────────────────────────────────────────────────


class Cell(NamedTuple):
    """A figure with its spread."""

    row: str
    column: str
    text: str


def run(command: str) -> Iterator[Cell | str]:
    """The cells that a command prints, and what it says is missing; shows its output as it comes."""
    script, *words = command.split()
    print(f"== {datetime.now():%H:%M:%S} python -m bench.{command}", flush=True)  # noqa: DTZ005  # the clock on the wall
    program = ["timeout", str(TIMEOUT), sys.executable, "-m", f"bench.{script}", *words]
    with tempfile.TemporaryFile("w+") as errors:
        with subprocess.Popen(program, cwd=ROOT, stdout=subprocess.PIPE, stderr=errors, text=True) as process:
            assert process.stdout is not None
            for line in process.stdout:
                print(line, end="", flush=True)
                if line.startswith("| "):
                    row, column, figure, spread = (word.strip() for word in line.strip().strip("|").split("|"))
                    yield Cell(row, column, f"{figure} ({spread})" if spread else figure)
                elif line.startswith("! "):
                    yield line[2:].strip()
        if process.returncode:
            errors.seek(0)
            complaint = errors.read().strip()
            print(complaint, flush=True)
            reason = f"not done after {TIMEOUT} s" if process.returncode == 124 else complaint.rpartition("\n")[2]
            yield f"`python -m bench.{command}` failed: {reason}"


# ── writing ──────────────────────────────────────────────────────────────────────────────────────────────────────────


def answer(question: Question, found: Sequence[Cell | str]) -> str:
    """The question's part of the page; in the corner of its table are the scripts that measured it."""
    cells = {(cell.row, cell.column): cell.text for cell in found if isinstance(cell, Cell)}
    rows, columns = (list(dict.fromkeys(key[side] for key in cells)) for side in (0, 1))
    scripts = dict.fromkeys(command.split()[0] for command in question.commands)
    table = [[", ".join(f"`python -m bench.{script}`" for script in scripts), *columns], ["---"] * (len(columns) + 1)]
    table += [[row, *(cells.get((row, column), "") for column in columns)] for row in rows]
    lines = [f"| {' | '.join(words)} |" for words in table]
    missing = [f"* {text}" for text in dict.fromkeys(text for text in found if isinstance(text, str))]
    return "\n".join([f"## {question.title}", "", question.about, "", *lines, *(["", *missing] if missing else [])])


def machine() -> str:
    """Its processor, and how busy it is."""
    model = re.search(r"^model name\s*: (.+)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    name = model[1] if model else platform.machine()
    return f"{name}, {os.cpu_count()} cores, load {os.getloadavg()[0]:.1f} when it began"


def versions() -> str:
    """Of Python and of the servers that there are."""
    postgres = programs()
    servers = {
        "Redis": binary(),
        "PostgreSQL": postgres and postgres / "postgres",
        "MariaDB": shutil.which("mariadbd") or shutil.which("mariadbd", path="/usr/sbin"),
    }
    found = [f"Python {platform.python_version()}", f"SQLite {sqlite3.sqlite_version}"]
    for name, program in servers.items():
        if program:
            told = subprocess.run([program, "--version"], capture_output=True, text=True, check=True).stdout
            found.append(f"{name} {re.findall(r'[0-9]+[.][0-9.]*[0-9]', told)[0]}")
    return ", ".join(found)


def commit() -> str:
    """What is measured."""
    return subprocess.run(
        ["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True
    ).stdout.strip()


def head(began: str, minutes: float) -> str:
    """What all figures have in common."""
    run_of_today = (
        f"`make bench` wrote this page on {datetime.now(UTC):%Y-%m-%d} in {minutes:.0f} minutes at commit "
        f"`{commit()}`: {began}; {versions()}. Everything ran on this machine. SQLite and the database servers "
        "wait for the disk at each commit; the servers' disk is in memory."
    )
    return "\n\n".join(textwrap.fill(paragraph, 150) for paragraph in (run_of_today, LEGEND))


def main(trial: bool) -> None:
    """Ask all questions; ``trial``: with next to no tasks, and without writing the page."""
    began, start = machine(), time.monotonic()
    answers = []
    for question in QUESTIONS:
        commands = [small(command) if trial else command for command in question.commands]
        answers.append(answer(question, [cell for command in commands for cell in run(command)]))
    parts = ["# Benchmarks", head(began, (time.monotonic() - start) / 60), *answers, "## Known limits", LIMITS]
    if trial:
        parts.insert(1, "**Run `make bench`.** This was a trial with next to no tasks: its figures mean nothing.")
    text = "\n\n".join(part.rstrip("\n") for part in parts) + "\n"
    if trial:
        print(text)
    else:
        PAGE.write_text(text)


def renew(scripts: Sequence[str]) -> None:
    """Ask the questions of these scripts again, and leave the other answers as they are."""
    questions = {command.split()[0]: question for question in QUESTIONS for command in question.commands}
    if unknown := set(scripts) - questions.keys():
        sys.exit(f"unknown script {', '.join(sorted(unknown))}: there are {', '.join(questions)}")
    when = f"Measured on {datetime.now(UTC):%Y-%m-%d} at commit `{commit()}`: {machine()}."
    for question in map(questions.__getitem__, scripts):
        part = answer(question, [cell for command in question.commands for cell in run(command)])
        page = with_part(PAGE.read_text(), f"{part}\n\n{when}\n")
        PAGE.write_text(with_part(page, f"## Known limits\n\n{LIMITS}"))


def with_part(page: str, part: str) -> str:
    """The page with this part instead of the one that has the same heading."""
    heading = part.partition("\n")[0]
    return "\n".join(part if old.startswith(f"{heading}\n") else old for old in re.split(r"\n(?=## )", page))


def small(command: str) -> str:
    """The same with next to no tasks."""
    *words, size = command.split()
    return " ".join([*words, str(min(int(size), 400))])


if __name__ == "__main__":
    if sys.argv[1:] in ([], ["--try"]):
        main(trial=bool(sys.argv[1:]))
    else:
        renew(sys.argv[1:])
