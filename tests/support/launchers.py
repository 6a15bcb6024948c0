"""Start a worker through the programs that deployments put before it, and stop it as a process manager does."""

import os
import shlex
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from tests.support.servers import skip_without

ENTRYPOINT = """
"$@" &
child=$!
trap 'kill -TERM "$child"' TERM INT
wait "$child"
wait "$child"
"""
"""A script that forwards signals. The first ``wait`` returns when the signal arrives."""


def launcher_command(launcher: str, command: Sequence[str]) -> list[str]:
    """Return the command that runs ``command`` through a launcher."""
    if launcher == "uv":
        uv = shutil.which("uv", path=Path(sys.executable).parent) or skip_without("uv", "pip install uv")
        return [uv, "run", "--no-project", "--offline", "--no-cache", "--python", sys.executable, *command]
    if launcher == "tini":
        return [shutil.which("tini") or skip_without("tini", "apt-get install tini"), "-s", "--", *command]
    if launcher == "entrypoint":
        return ["sh", "-c", ENTRYPOINT, "entrypoint", *command]
    return ["sh", "-c", {"sh": "{}; true", "sh with exec": "exec {}"}[launcher].format(shlex.join(command))]


@contextmanager
def launch(
    launcher: str, arguments: Sequence[str], folder: Path, environment: Mapping[str, str]
) -> Iterator[subprocess.Popen[bytes]]:
    """Run Python through a launcher, in a new process group. Its output goes to the file ``output``."""
    command = launcher_command(launcher, [sys.executable, *arguments])
    with (
        (folder / "output").open("wb") as output,
        subprocess.Popen(
            command, cwd=folder, env=environment, stdout=output, stderr=output, start_new_session=True
        ) as process,
    ):
        try:
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
