"""Plant each fault in a copy of the package, and check that the test which it names finds it.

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

from tests.system.planted_faults.faults import FAULTS, ROOT, PlantedFault, Seed

FAILED_TEST = re.compile(r"^FAILED \S+::(\S+)", re.MULTILINE)
FAILED_SEED = re.compile(r"^FAILED: .*--seeds (\d+) -v\n  \w+: (?!the run has crashed)", re.MULTILINE)
SEED_TEST = "tests/system/simulation/test_simulation.py::test_promises_hold_for_the_seeds_of_planted_faults"
MAX_OUTPUT_LENGTH = 3000


def copy_project(folder: Path) -> Path:
    shutil.copytree(ROOT / "taskmq", folder / "taskmq")
    shutil.copy(ROOT / "pyproject.toml", folder)
    (folder / "tests").symlink_to(ROOT / "tests")
    return folder


def find(fault: PlantedFault, project: Path) -> str | None:
    """Return the test that fails with this fault. Otherwise, print the output of its tests and return None.

    A simulation that crashes has found nothing, because it may do so without the fault too.
    """
    check = fault.check
    selection = [f"{SEED_TEST}[{check.case_id}]"] if isinstance(check, Seed) else [check.path, "-k", check.selection]
    output = run_with_fault(fault, project, "pytest", "-x", "-q", "-p", "no:cacheprovider", *selection)
    if (match := FAILED_TEST.search(output)) and "the run has crashed" not in output:
        return match[1].partition("@")[0]
    print(output[-MAX_OUTPUT_LENGTH:], flush=True)
    if isinstance(check, Seed):
        number = search_seed(fault, check, project)
        print(f"no seed up to 99 breaks {check.promise}" if number is None else f"give this fault seed={number}")
    return None


def search_seed(fault: PlantedFault, check: Seed, project: Path) -> int | None:
    """Return the first seed that breaks the promise while the fault is planted."""
    options = "--exit-first", "--store", check.store, "--promise", check.promise, "--seeds", "0-99", *check.options
    match = FAILED_SEED.search(run_with_fault(fault, project, "tests.system.simulation", *options))
    return None if match is None else int(match[1])


def run_with_fault(fault: PlantedFault, project: Path, module: str, *arguments: str) -> str:
    """Run a module while the fault is planted in this copy of the project, and return the output."""
    path = project / "taskmq" / fault.path
    source = path.read_text()
    environment = os.environ | {
        "PYTHONPATH": str(project),
        # By default, concurrent runs of pytest share a folder, which each of them cleans up before its summary.
        "PYTEST_ADDOPTS": shlex.quote(f"--basetemp={project / 'tmp'}"),
    }
    try:
        write_source(path, fault.plant(source))
        command = [sys.executable, "-m", module, *arguments]
        process = subprocess.run(command, cwd=project, env=environment, capture_output=True, text=True, check=False)
        return process.stdout + process.stderr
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
