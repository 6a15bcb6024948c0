"""A WebSocket worker that logs the same events as ``worker.py``.

python -m tests.system.torture.socket_worker URL FOLDER CLOCK LEASE    the lease is what the queues have
"""

import os
import sys
import time
from pathlib import Path
from typing import Any

import msgspec

from tests.system.torture import clocks
from tests.system.torture.history import Journal
from tests.system.torture.worker import THREADS, WORK
lazy from taskmq.client import Execution

REFUSED = ("LEASE_LOST", "ALREADY_SETTLED")
"""Errors after which it is certain that an end did not count."""

Message = dict[str, Any]


def main(url: str, folder: str, clock: str, _lease: str) -> int:
    """Work until a signal comes."""
    clocks.follow(Path(clock))
    from taskmq.client import Client, Worker  # now, because they are to see the clock that can jump
    from taskmq.client.connection import Connection

    journal = Journal(Path(folder), f"worker-{os.getpid()}")
    finishes: dict[int, list[tuple[str, int]]] = {}
    say = Connection.send

    def send(self: Connection, message: Message) -> int | None:
        with self._lock:
            if message["type"] == "finish" and self.socket is not None:
                plain = msgspec.json.decode(msgspec.json.encode(message))
                ref = self._ref + 1
                finishes[ref] = [(item["task_id"], item["epoch"]) for item in plain.get("items", [plain])]
                journal.tell("settle", thread=ref, items=finishes[ref])
            return say(self, message)

    class Witness(Worker):
        """Tells the journal of the answer to each ``finish``."""

        def _on_welcome(self, welcome: Message, sent: float) -> None:
            finishes.clear()  # refs start again
            super()._on_welcome(welcome, sent)

        def _on_message(self, message: Message, sent: float) -> None:
            items = finishes.pop(message.get("ref", 0), None)
            codes = [reply.get("error", reply).get("code") for reply in message.get("items", [message])]
            if items is not None and set(codes) <= {None, *REFUSED}:
                counted = [code is None for code in codes]
                journal.tell("settled", thread=message["ref"], items=items, counted=counted)
            super()._on_message(message, sent)

    def work(execution: Execution) -> None:
        task = execution.task
        attempt_fields = {"ref": task.payload, "task": task.task_id, "attempt": task.attempt, "epoch": task.epoch}
        journal.tell("start", **attempt_fields)
        time.sleep(WORK)
        journal.tell("end", **attempt_fields)

    Connection.send = send  # type: ignore[method-assign]
    queues = ("orders", "plain")
    with Client(url) as api:
        Witness(api, queues, THREADS, handlers={f"work.{queue}": work for queue in queues}).run()
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
