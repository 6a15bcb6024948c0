"""Run a server or a library worker that fires ticks by a shifted clock.

python -m tests.unit.server.scheduler_process server|worker URL NAMESPACE CLOCK
"""

import sys
from pathlib import Path

from tests.system.torture import clocks


def main(kind: str, url: str, namespace: str, clock: str) -> None:
    """Serve until a signal comes."""
    clocks.follow(Path(clock))
    from taskmq import App  # now, because they are to see the clock that is wrong
    from taskmq.cli.main import cli

    if kind == "server":
        cli(["server", "--database", url, "--http-addr", "127.0.0.1:0"])
    App(url, namespace=namespace).run_worker(queues=["of-nobody"], concurrency=1)


if __name__ == "__main__":
    main(*sys.argv[1:])
