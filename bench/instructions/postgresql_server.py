"""Count the instructions that PostgreSQL executes for single calls. This needs valgrind.

python -m bench.instructions.postgresql_server [--against REV] [CALL…]

The calls are enqueue, lone-task (a claim and a settle), debounce and replace. Each figure is the difference between
connections that make 50 calls and 10. The kernel's work is not counted.
"""

import argparse
import os
import re
import subprocess
import sys
import time
import uuid
from contextlib import ExitStack
from pathlib import Path

from bench.instructions.plain import HERE, checkout_of
from tests.support.sql_servers import postgres_server

FEW, MANY = 10, 50
CALLS = ("enqueue", "lone-task", "debounce", "replace")
COUNTED_CONNECTIONS = "SELECT pid FROM pg_stat_activity WHERE application_name='counted'"


def create_store(checkout: Path) -> str:
    """Return the URL of an empty store with the tables of this checkout, whose definitions are part of the cost."""
    server, schema = postgres_server(), f"bench_{uuid.uuid4().hex}"
    server.execute(f"CREATE SCHEMA {schema}")
    command = [sys.executable, "-P", "-m", "taskmq", "migrate", "up", "--database", server.url(schema)]
    subprocess.run(command, env=os.environ | {"PYTHONPATH": str(checkout)}, stdout=subprocess.DEVNULL, check=True)
    return server.url(schema)


def restart_under_valgrind() -> None:
    """Make each process of the server write its count when it exits."""
    server = postgres_server()
    server.execute("ALTER SYSTEM SET autovacuum=off")
    server.halt()
    program = Path(server.folder, "bin", "postgres")
    program.parent.mkdir()
    valgrind = f"valgrind --quiet --tool=callgrind --callgrind-out-file={server.folder}/%p.out"
    program.write_text(f'#!/bin/sh\nexec {valgrind} {server._programs}/postgres "$@"\n')
    program.chmod(0o755)
    server._programs = program.parent
    server.start()


def count_instructions(checkout: Path, url: str, call: str, count: int) -> int:
    """Return the server's instructions for the connections that make these calls."""
    server = postgres_server()
    command = [sys.executable, "-P", str(HERE / "bench/instructions/single_calls.py"), url, call, str(count)]
    environment = os.environ | {"PYTHONPATH": str(checkout)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as client:
        assert client.stdout is not None
        if not client.stdout.readline():
            raise RuntimeError(f"the call {call} has failed; see its output above")
        pids = [pid for (pid,) in server.execute(COUNTED_CONNECTIONS)]
        client.communicate()
    while any(Path(f"/proc/{pid}").exists() for pid in pids):
        time.sleep(0.1)
    outputs = (Path(server.folder, f"{pid}.out").read_text(errors="replace") for pid in pids)
    return sum(int(re.findall(r"^totals: (\d+)", output, re.MULTILINE)[0]) for output in outputs)


def main() -> None:
    """Print the count of each named call, or of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("calls", nargs="*", choices=CALLS, metavar="CALL")
    parser.add_argument("--against", metavar="REV", help="a commit to compare this tree with")
    arguments = parser.parse_args()
    with ExitStack() as stack:
        checkouts = [HERE, *([stack.enter_context(checkout_of(arguments.against))] if arguments.against else [])]
        urls = {(call, checkout): create_store(checkout) for call in arguments.calls or CALLS for checkout in checkouts}
        restart_under_valgrind()
        for call in arguments.calls or CALLS:
            figures = []
            for checkout in checkouts:
                _, few, many = (count_instructions(checkout, urls[call, checkout], call, n) for n in (1, FEW, MANY))
                figures.append((many - few) / (MANY - FEW) / 1000)
            ratios = "".join(f"  ratio {figures[0] / other:.2f}" for other in figures[1:])
            print(f"{call:<10}{''.join(f' {figure:8,.0f} k' for figure in figures)}{ratios}", flush=True)


if __name__ == "__main__":
    main()
