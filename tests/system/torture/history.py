"""The event log of producers, workers and the fault injector: one JSON line per event, one file per process.

Every line is written by one ``write`` to a file opened for appending, so events logged before a SIGKILL are kept.
``at`` is the machine's monotonic clock, which all processes share, and ``wall`` is the process's time of day.

========== ============================================================================================================
enqueue    a producer is about to enqueue ``refs``; each with its partition, its place there, and its delay (s).
           For a workflow, ``needs`` maps each ref to the refs that must finish first
enqueued  these ``refs`` were acknowledged; ``workflow`` is the id of their root, if they are steps
tick       a task of a ``schedule`` ran: the ``second`` of its tick, and the id of the ``task``
start, end the first and the last line of a handler: ``ref``, ``task``, ``attempt``, ``epoch``
raised     the handler failed after its ``end``, so its outcome is a retry
settle     a worker is about to tell the store how deliveries ended: ``items``, of a task's id and an epoch each,
           and for each whether it ``retries``
settled    the store's answer: the same ``items``, and for each whether it counted
long       an event of the workloads in ``long_tasks.py``
fault      the fault and its victim: see ``Fault`` in ``checker.py``
========== ============================================================================================================
"""

import json
import os
import time
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

Event = dict[str, Any]


class Journal:
    """One process's event file. Safe to use from several threads."""

    def __init__(self, folder: Path, name: str) -> None:
        self._file = os.open(folder / f"{name}.jsonl", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644)

    def tell(self, event_type: str, **fields: Any) -> None:
        """Write down what happens now."""
        event = {"at": time.monotonic_ns(), "wall": time.time_ns(), "pid": os.getpid(), "what": event_type, **fields}
        os.write(self._file, json.dumps(event).encode() + b"\n")


class Reader:
    """Reads the files of a folder while they grow."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._read: dict[Path, int] = {}

    def new_events(self) -> list[Event]:
        """What was written since the last call."""
        events = []
        for path in sorted(self._folder.glob("*.jsonl")):
            with path.open("rb") as file:
                file.seek(self._read.get(path, 0))
                lines = file.read()
            complete_lines = lines[: lines.rfind(b"\n") + 1]
            self._read[path] = self._read.get(path, 0) + len(complete_lines)
            events += [json.loads(line) for line in complete_lines.splitlines()]
        return events


def read(folder: Path) -> list[Event]:
    """All events of a run, in the order in which they happened."""
    return sorted(Reader(folder).new_events(), key=lambda event: int(event["at"]))


class Scene:
    """What the history says of this moment.

    ``running``  process → the tasks whose handlers run there    ``enqueueing``  processes that wait for an answer
    ``done``     process → what it has enqueued or worked off   ``starts``      task → how often it was started
    ``waiting``  what was enqueued and has not been worked off
    ``roots``    ids of the acknowledged workflows               ``ticks``       schedule → runs of its tasks
    """

    def __init__(self, folder: Path) -> None:
        self.running: defaultdict[int, set[str]] = defaultdict(set)
        self.enqueueing: set[int] = set()
        self.done: Counter[int] = Counter()
        self.starts: Counter[str] = Counter()
        self.waiting = 0
        self.unfinished: set[str] = set()
        """The acknowledged tasks whose handlers have not returned yet."""
        self.finished: set[str] = set()
        self._refs: dict[str, str] = {}
        self.roots: set[str] = set()
        self.ticks: Counter[str] = Counter()
        self._reader = Reader(folder)

    def look(self) -> Scene:
        """Read on."""
        for event in self._reader.new_events():
            event_type, pid = event["what"], event["pid"]
            if event_type == "start":
                self.running[pid].add(event["task"])
                self.starts[event["task"]] += 1
                self._refs[event["task"]] = event["ref"]
            elif event_type == "end":
                self.running[pid].discard(event["task"])
                self.done[pid] += 1
                self.waiting -= 1
                self.finished.add(self._refs[event["task"]])
                self.unfinished.discard(self._refs[event["task"]])
            elif event_type == "enqueue":
                self.enqueueing.add(pid)
            elif event_type == "enqueued":
                self.enqueueing.discard(pid)
                self.done[pid] += len(event["refs"])
                self.waiting += len(event["refs"])
                self.unfinished |= set(event["refs"]) - self.finished
                if "workflow" in event:
                    self.roots.add(event["workflow"])
            elif event_type == "tick":
                self.ticks[event["schedule"]] += 1
        return self
