"""Inject every fault on every store, and count lost, repeated and misordered tasks.

python -m tests.system.torture [STORE …] [FAULT …] [WORKLOAD …] [--times 3] [--at-once 2]

Every run has plain and ordered tasks (``tasks``), and by default all other workloads that its store supports.
Exits with 1 when a figure is not zero or a fault did not happen. The histories of such a run are kept.
"""

import argparse
import shutil
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.system.torture.cell import stage_incident, torment
from tests.system.torture.checker import Verdict
from tests.system.torture.faults import FAULTS, ONCE
from tests.system.torture.incidents import INCIDENTS
from tests.system.torture.stores import PLACES, suffers
from tests.system.torture.workloads import WORKLOADS, supported

TOLD = 5
"""The maximum number of findings printed for each kind."""


def main() -> int:
    """Print a line for each run as it ends, then the table."""
    parser = argparse.ArgumentParser(prog="make torture", description=(__doc__ or "").splitlines()[0])
    valid_names = [*PLACES, *FAULTS, *INCIDENTS, "tasks", *WORKLOADS]
    parser.add_argument("words", nargs="*", metavar="STORE|FAULT|WORKLOAD", help=", ".join(valid_names))
    parser.add_argument("--times", type=int, default=3, help="how often each fault happens in a run (3)")
    parser.add_argument("--at-once", type=int, default=2, help="how many stores at a time (2)")
    options = parser.parse_args()
    unknown = set(options.words) - set(valid_names)
    if unknown:
        parser.error(f"unknown store, fault or workload: {', '.join(sorted(unknown))}")
    stores = [name for name in PLACES if name in options.words] or list(PLACES)
    faults = [name for name in (*FAULTS, *INCIDENTS) if name in options.words] or [*FAULTS, *INCIDENTS]
    workloads = [name for name in ("tasks", *WORKLOADS) if name in options.words] or list(WORKLOADS)
    with ThreadPoolExecutor(options.at_once) as pool:
        rows = pool.map(lambda store: [_run(store, fault, workloads, options.times) for fault in faults], stores)
        table = dict(zip(stores, rows, strict=True))
    _print_table(table, faults)
    return int(any(verdict is not None and not verdict.passed for row in table.values() for verdict in row))


def _run(store: str, fault: str, workloads: list[str], times: int) -> Verdict | None:
    if not suffers(store, fault):
        return None
    folder = Path(tempfile.mkdtemp(prefix=f"torture-{store}-{fault}-"))
    folder.chmod(0o755)
    begin = time.monotonic()
    try:
        extra = [name for name in workloads if name in supported(store)]
        if fault in INCIDENTS:
            verdict = stage_incident(store, fault, folder)
        else:
            verdict = torment(store, [fault] * (1 if fault in ONCE else times), folder, extra)
    except (Exception, pytest.skip.Exception) as error:  # a server that is missing or does not come up
        verdict = Verdict(idle=str(error))
    took = f"{time.monotonic() - begin:.0f} s"
    lines = [f"{store}, {fault}: {_told(verdict)} ({verdict.enqueued} tasks, {_rest(verdict)}{took})"]
    for sentences in (verdict.lost, verdict.repeated, verdict.disordered):
        lines += [f"    {sentence}" for sentence in sentences[:TOLD]]
    if verdict.passed:
        shutil.rmtree(folder)
    else:
        lines.append(f"    the history: {folder}")
    print("\n".join(lines), flush=True)
    return verdict


def _told(verdict: Verdict) -> str:
    if verdict.idle is not None:
        return f"not run: {verdict.idle}"
    return f"{len(verdict.lost)} lost, {len(verdict.repeated)} repeated, {len(verdict.disordered)} out of order"


def _rest(verdict: Verdict) -> str:
    return f"work again {max(verdict.rests):.1f} s after a fault at most, " if verdict.rests else ""


def _cell(verdict: Verdict | None) -> str:
    if verdict is None:
        return "–"
    if verdict.idle is not None:
        return "not run"
    return " ".join(str(len(violations)) for violations in (verdict.lost, verdict.repeated, verdict.disordered))


def _print_table(table: dict[str, list[Verdict | None]], faults: list[str]) -> None:
    print("\nlost, repeated, out of order:\n")
    rows = [["", *faults], ["---"] * (len(faults) + 1)]
    rows += [[store, *map(_cell, verdicts)] for store, verdicts in table.items()]
    for row in rows:
        print("| " + " | ".join(row) + " |")


if __name__ == "__main__":
    sys.exit(main())
