"""The start of a script or a command, with compiled modules. A figure is the lowest of SIZE runs."""

import resource
import subprocess
import sys
from pathlib import Path

from bench.features.programs.meter import SIZE, is_wanted, measurement

MAX_RUNS = 5
APP = "from taskmq import App\napp = App()\n@app.task\ndef send(to: str) -> None: ...\n"
COMMANDS = {
    "Python alone": ["-c", "pass"],
    "`import taskmq`": ["-c", "import taskmq"],
    "an app with one task": ["-c", "import mail"],
    "that app and one enqueue": ["-c", "import mail; mail.send.enqueue('a')"],
    "`taskmq --help`": ["-m", "taskmq", "--help"],
    "`taskmq status`": ["-m", "taskmq", "status"],
    "`taskmq enqueue`": ["-m", "taskmq", "enqueue", "mail.send", "--args", '["a"]', "--app", "mail:app"],
    "`taskmq worker --burst`": ["-m", "taskmq", "worker", "mail:app", "--burst", "--log-level", "error"],
}


def cpu_time_of(arguments: list[str]) -> float:
    before = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
    subprocess.run([sys.executable, *arguments], check=True, stdout=subprocess.DEVNULL)
    return float(sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2]) - before)


Path("mail.py").write_text(APP)
for row, arguments in COMMANDS.items():
    if is_wanted(row):
        with measurement(row, runs := min(SIZE, MAX_RUNS)) as figures:
            figures["cpu"] = min(cpu_time_of(arguments) for _ in range(runs))
