"""The reader's terminals: shell commands and a Python session."""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import termios
import threading
from pathlib import Path

COLUMNS = 88
TIMEOUT = 120
_ESCAPE_SEQUENCE = re.compile(r"\x1b\[[0-9;?]*[a-zA-Z]")
_SESSION = """
import contextlib, io, json, sys, traceback
names = {"__name__": "__main__"}
for line in sys.stdin:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        try:
            exec(compile(json.loads(line), "<stdin>", "single"), names)
        except Exception as error:
            print("Traceback (most recent call last):", "  ...", sep="\\n")
            print(*traceback.format_exception_only(error), end="")
    print(json.dumps(output.getvalue()), flush=True)
"""


class Terminal:
    """A shell command that runs in a pseudo-terminal."""

    def __init__(self, command: str, folder: Path, environment: dict[str, str]) -> None:
        self.command, self._chunks = command, []
        reading_end, writing_end = os.openpty()
        termios.tcsetwinsize(writing_end, (50, COLUMNS))
        self.process = subprocess.Popen(
            ["bash", "-c", command],
            cwd=folder,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=writing_end,
            stderr=writing_end,
            start_new_session=True,
        )
        os.close(writing_end)
        self._reader = threading.Thread(target=self._read, args=[reading_end], daemon=True)
        self._reader.start()

    def _read(self, descriptor: int) -> None:
        with contextlib.suppress(OSError):  # Linux raises EIO when the command has ended
            while chunk := os.read(descriptor, 65536):
                self._chunks.append(chunk)
        os.close(descriptor)

    @property
    def output(self) -> str:
        """The text that the command has printed, without colours."""
        text = _ESCAPE_SEQUENCE.sub("", b"".join(self._chunks).decode(errors="replace"))
        return "".join(line.rstrip().rpartition("\r")[2] + "\n" for line in text.removesuffix("\n").split("\n"))

    def wait(self) -> int:
        """Wait until the command ends, and return its exit status."""
        try:
            return self.process.wait(TIMEOUT)
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            self._reader.join(TIMEOUT)

    def interrupt(self) -> None:
        """Press Ctrl-C, and wait until the command ends."""
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGINT)
        self.wait()


class PythonSession:
    """An interactive Python session, which is ``manage.py shell`` in a Django project."""

    def __init__(self, folder: Path, environment: dict[str, str]) -> None:
        shell = ["manage.py", "shell", "--no-imports"] if (folder / "manage.py").exists() else []
        self._process = subprocess.Popen(
            [sys.executable, *shell, "-c", _SESSION],
            cwd=folder,
            env=environment,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def enter(self, source: str) -> str:
        """Run a statement, and return its output."""
        print(json.dumps(source), file=self._process.stdin, flush=True)
        return json.loads(self._process.stdout.readline())

    def close(self) -> None:
        """End the session."""
        self._process.communicate(timeout=TIMEOUT)
