"""Count the instructions of a sequential step, and of a task with an encrypted argument and result.

An encrypted task is enqueued, run and read. The figures are lower quartiles, as in ``bench.instructions.plain``.

    python -m bench.instructions.feature_costs [--against REV] [STORE …]
"""

from __future__ import annotations

import argparse
import tempfile
from contextlib import ExitStack, closing
from pathlib import Path

from bench.instructions.plain import COUNTED, HERE, Client, Figures, checkout_of, show
from bench.support.callgrind import callgrind

STORES = ("memory", "sqlite")
COUNTS = {"step": 1000, "async-step": 500, "encrypted": 300}
"""The number of steps or tasks in each phase."""


class FeatureClient(Client):
    """Runs ``bench/instructions/costly_tasks.py`` with the taskmq of a checkout."""

    program = "bench/instructions/costly_tasks.py"

    def round(self) -> None:
        """Measure each phase once."""
        for phase, count in COUNTS.items():
            self._measure(f"{phase} {count}", count)


def count_instructions(store: str, checkout: Path) -> Figures:
    """Return the figures of one checkout."""
    with callgrind() as count, tempfile.TemporaryDirectory() as folder:
        url = "memory://" if store == "memory" else f"sqlite:///{folder}/tasks.db?synchronous=off"
        with closing(FeatureClient(checkout, url, *count.command)) as client:
            client.round()  # warm up
            client.meters = {"client": count.meter(client.pid)}
            for _ in range(COUNTED):
                client.round()
            return client.figures


def main() -> None:
    """Measure the named stores, or both."""
    parser = argparse.ArgumentParser(description="What a step and an encrypted task cost.")
    parser.add_argument("stores", nargs="*", metavar="STORE", help=f"of {', '.join(STORES)}; both if none is named")
    parser.add_argument("--against", metavar="REV", help="a commit to compare this tree with")
    arguments = parser.parse_args()
    if unknown := set(arguments.stores) - set(STORES):
        parser.error(f"unknown store {', '.join(sorted(unknown))}: there are {', '.join(STORES)}")
    with ExitStack() as stack:
        checkouts = [HERE, *([stack.enter_context(checkout_of(arguments.against))] if arguments.against else [])]
        for store in arguments.stores or STORES:
            show(store, "k", [count_instructions(store, checkout) for checkout in checkouts], {})


if __name__ == "__main__":
    main()
