"""Plant each fault in a copy of the package, and check that the simulation or a named test finds it.

python -m tests.system.planted_faults            all faults
python -m tests.system.planted_faults redis      the faults whose names contain this text
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from queue import SimpleQueue

from tests.system.planted_faults.faults import FAULTS, ROOT, PlantedFault

FAILURE = re.compile(r"^FAILED: .*(--seeds \d+|--call \S+) -v\n  (\w+):|^FAILED \S+::(\w+)", re.MULTILINE)
MAX_OUTPUT_LENGTH = 3000


def copy_project(folder: Path) -> Path:
    shutil.copytree(ROOT / "taskmq", folder / "taskmq")
    shutil.copy(ROOT / "pyproject.toml", folder)
    (folder / "tests").symlink_to(ROOT / "tests")
    return folder


def find(fault: PlantedFault, project: Path) -> str | None:
    """Return the promise or test that fails with this fault. Otherwise, print the check's output and return None.

    A check that exits with an error but names no failure has given no result, so it runs once more. The same applies
    to a simulation that crashes, because it may do so without the fault too.
    """
    for _ in range(2):
        process = run_check(fault, project)
        if (match := FAILURE.search(process.stdout)) and "the run has crashed" not in process.stdout:
            return " ".join(group for group in match.groups() if group)
        print(f"{shlex.join(fault.check)} named no failure and exited with {process.returncode}:")
        print(process.stdout[-MAX_OUTPUT_LENGTH:], process.stderr[-MAX_OUTPUT_LENGTH:], sep="\n", flush=True)
        if process.returncode == 0:
            break
    return None


def run_check(fault: PlantedFault, project: Path) -> subprocess.CompletedProcess[str]:
    """Run a fault's check while the fault is planted in this copy of the project."""
    path = project / "taskmq" / fault.path
    source = path.read_text()
    environment = os.environ | {
        "PYTHONPATH": str(project),
        # By default, concurrent runs of pytest share a folder, which each of them cleans up before its summary.
        "PYTEST_ADDOPTS": shlex.quote(f"--basetemp={project / 'tmp'}"),
    }
    try:
        write_source(path, fault.plant(source))
        command = [sys.executable, "-m", *fault.check]
        return subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
    finally:
        write_source(path, source)


def write_source(path: Path, source: str) -> None:
    """Write a file and delete its bytecode, which Python would keep if the size and the second are the same."""
    path.write_text(source)
    for cached_file in path.parent.glob(f"__pycache__/{path.stem}.*"):
        cached_file.unlink()


def main() -> int:
    names = [name for name in FAULTS if all(text in name for text in sys.argv[1:])]
    process_count = min(4, os.cpu_count() or 1, len(names) or 1)
    with tempfile.TemporaryDirectory(prefix="planted") as folder, ThreadPoolExecutor(process_count) as pool:
        projects: SimpleQueue[Path] = SimpleQueue()
        for number in range(process_count):
            projects.put(copy_project(Path(folder, str(number))))

        def is_found(name: str) -> bool:
            project, began = projects.get(), time.monotonic()
            try:
                finder = find(FAULTS[name], project)
            finally:
                projects.put(project)
            print(f"{name}: {finder or 'NOT FOUND'} ({time.monotonic() - began:.0f} s)", flush=True)
            return finder is not None

        found_count = sum(pool.map(is_found, names))
    print(f"{found_count} of {len(names)} planted faults were found")
    return int(found_count < len(names) or not names)


if __name__ == "__main__":
    sys.exit(main())
