"""Perform the actions of a page."""

import os
import re
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.release.docs.code_blocks import page_text
from tests.release.docs.walkthrough.matching import Outputs
from tests.release.docs.walkthrough.parsing import Action, apply_diff, parse_page
from tests.release.docs.walkthrough.terminals import PythonSession, Terminal
from tests.support.servers import free_port

ROOT = Path(__file__).parents[4]
FILE_ACTIONS = ("save", "append", "diff")
_BACKGROUND = re.compile(
    r"\btaskmq (?:worker|dev|web|server(?: run)?)\b(?! [a-z]+(?: |$)|.*--burst)|^uvicorn |http\.server"
)
_READ_ONLY_COMMAND = re.compile(
    r"\btaskmq (?:why|status|doctor|stats|workers|[a-z]+ (?:list|show|settings|logs?|result))\b"
    r"|^curl (?!.*(?:-X|-d))|^cat "
)
_READ_ONLY_STATEMENT = re.compile(r"(?!.*\.(?:enqueue|cancel|retry|start|send|erase|purge|delay))", re.DOTALL)


class Reader:
    """Follows a page in an empty folder.

    The reader restarts the background commands and the Python session after a file has changed. A command that only
    reads is repeated until its output matches, because the workers run meanwhile.
    """

    def __init__(self, folder: Path, *, timeout: float = 60, replacements: dict[str, str] | None = None) -> None:
        self.folder, self.timeout, self.outputs = folder, timeout, Outputs()
        self.replacements = {port: str(free_port()) for port in ("8000", "8080")} | (replacements or {})
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("TASKMQ_")} | {
            "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            "TERM": "xterm",
            "TZ": "UTC",
            "no_proxy": "127.0.0.1,localhost",
        }
        for name in ("COLUMNS", "DJANGO_SETTINGS_MODULE"):
            self.environment.pop(name, None)
        self._terminals: list[Terminal] = []
        self._session: PythonSession | None = None
        self._has_changed_files = False

    def perform(self, action: Action) -> str | None:
        """Perform an action. Return the real output if it differs from the page's."""
        source = self.outputs.with_real_ids(action.source)
        for shown_text, real_text in self.replacements.items():
            source = re.sub(rf"(?<!\w){re.escape(shown_text)}(?!\w)", real_text, source)
        if action.kind in FILE_ACTIONS:
            self._write(action.kind, self.folder / action.file_name, source)
            return None
        if action.kind == "files":
            self.save_files(page_text(source))
            return None
        self._restart_after_changes()
        if action.kind == "test":
            return self._run_hidden_command(source)
        if action.kind == "python":
            self._session = self._session or PythonSession(self.folder, self.environment)
            is_read_only = bool(action.output and _READ_ONLY_STATEMENT.match(source))
            return self._compare(action, lambda: self._session.enter(source), repeats=is_read_only)
        if action.kind == "output":
            (terminal,) = (terminal for terminal in self._terminals if source in terminal.command)
            return self._compare(action._replace(output=f"…{action.output}…"), lambda: terminal.output, repeats=True)
        if _BACKGROUND.search(source):
            terminal = self._start(source)
            return self._compare(action._replace(output=f"{action.output}…"), lambda: terminal.output, repeats=True)
        return self._compare(action, lambda: self.run(source)[1], repeats=bool(_READ_ONLY_COMMAND.search(source)))

    def save_files(self, text: str) -> None:
        """Save the files of a page, and run none of its commands."""
        for action in parse_page(text):
            if action.kind in FILE_ACTIONS:
                self.perform(action)

    def run(self, command: str) -> tuple[int, str]:
        """Run a shell command, and return its exit status and output."""
        if command.startswith("export "):
            names = re.findall(r" (\w+)=", command)
            values = self.run(f": ; {command}; printenv {' '.join(names)}")[1].splitlines()
            self.environment |= dict(zip(names, values, strict=True))
            return 0, ""
        terminal = Terminal(command, self.folder, self.environment)
        return terminal.wait(), terminal.output

    def close(self) -> None:
        """Stop the background commands and the Python session."""
        while self._terminals:
            self._terminals.pop().interrupt()
        if self._session:
            self._session.close()
            self._session = None

    def _write(self, kind: str, path: Path, source: str) -> None:
        path.parent.mkdir(parents=True, exist_ok=True)
        if kind == "diff":
            source = apply_diff(path.read_text(), source)
        elif kind == "append" and path.exists():
            source = f"{path.read_text()}\n\n{source}"
        path.write_text(source)
        self._has_changed_files |= path.suffix in (".py", ".toml")

    def _restart_after_changes(self) -> None:
        if self._has_changed_files:
            commands = [terminal.command for terminal in self._terminals]
            self.close()
            for command in commands:
                self._start(command)
        self._has_changed_files = False

    def _start(self, command: str) -> Terminal:
        terminal = Terminal(command, self.folder, self.environment)
        self._terminals.append(terminal)
        deadline = time.monotonic() + 60
        # The dashboard logs a line before it handles Ctrl-C, and prints its address afterwards.
        ready_pattern = r"(?m)^https?://" if "taskmq web" in command else r"\S"
        while terminal.process.poll() is None and time.monotonic() < deadline:
            if re.search(ready_pattern, terminal.output):
                break
            time.sleep(0.05)
        return terminal

    def _run_hidden_command(self, command: str) -> str | None:
        if command.partition(" ")[0] == "stop":
            for terminal in [terminal for terminal in self._terminals if command[5:] in terminal.command]:
                self._terminals.remove(terminal)
                terminal.interrupt()
            return None
        if _BACKGROUND.search(command):
            self._start(command)
            return None
        deadline = time.monotonic() + 60
        while True:
            status, output = self.run(command.removeprefix("until "))
            if not status:
                return None
            if not command.startswith("until ") or time.monotonic() > deadline:
                return f"{output}exit status {status}\n"
            time.sleep(0.3)

    def _compare(self, action: Action, read_output: Callable[[], str], *, repeats: bool) -> str | None:
        deadline = time.monotonic() + self.timeout
        while True:
            output = read_output().replace(str(self.folder), "/home/you/project")
            for shown_text, real_text in self.replacements.items():
                output = re.sub(rf"(?<!\w){re.escape(real_text)}(?!\w)", shown_text, output)
            if self.outputs.match(action.output, output, action.varying_words):
                return None
            if not repeats or time.monotonic() > deadline:
                return self.outputs.with_shown_ids(output)
            time.sleep(0.3)
