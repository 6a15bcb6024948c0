"""Count a program's instructions with ``valgrind --tool=callgrind`` (Debian's package valgrind).

The count excludes the program's startup and the kernel's work, and hardly depends on other load. The program must not
fork, because valgrind cannot be controlled in a child process.
"""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.servers import RedisServer, binary

Meter = Callable[[], int]
"""Return the cost since the previous call."""


class Callgrind:
    """Counts the instructions of programs that are started with its ``command``."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.command = ["valgrind", "--quiet", "--tool=callgrind", "--instr-atstart=no"]
        self.command.append(f"--callgrind-out-file={folder}/%p")

    def meter(self, pid: int) -> Meter:
        """Count the instructions of this process from now on."""
        _tell(pid, "instrumentation", "on")

        def meter() -> int:
            _tell(pid, "dump")
            (dump,) = self._folder.glob(f"{pid}.*")
            match = re.search(r"^totals: (\d+)", dump.read_text(errors="replace"), re.MULTILINE)
            dump.unlink()
            assert match, "valgrind counted nothing"
            return int(match[1])

        return meter

    def redis(self) -> RedisServer:
        """Start a server that can be counted and does little background work."""
        program = self._folder / "redis-server"
        program.write_text(f'#!/bin/sh\nexec {" ".join(self.command)} {binary()} "$@"\n')
        program.chmod(0o755)
        return RedisServer("--hz", "1", program=str(program))


@contextmanager
def callgrind() -> Iterator[Callgrind]:
    """Provide callgrind with a temporary folder for its output."""
    if shutil.which("valgrind") is None:
        sys.exit("valgrind is not installed: apt-get install valgrind")
    with tempfile.TemporaryDirectory(prefix="taskmq-callgrind-") as folder:
        yield Callgrind(Path(folder))


def _tell(pid: int, *arguments: str) -> None:
    subprocess.run(["vgdb", f"--pid={pid}", *arguments], capture_output=True, check=True, timeout=60)
