"""``taskmq health``, as a container's probe runs it."""

import os
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from taskmq import App
from taskmq._worker.services import health
from tests.stores.redis.helpers import own_server
from tests.support.guarded import freeze
from tests.unit.cli.project import Taskmq

SHOP = """
import os, time
from taskmq import App
app = App(os.environ["STORE"])

@app.task
def leaves_a_fork() -> None:
    if os.fork() == 0:
        for _ in range(6000):
            if not os.path.exists("over"):
                time.sleep(0.01)
"""


@pytest.mark.skipif(sys.platform != "linux", reason="workers are found on Linux only")
def test_probe_distinguishes_liveness_from_readiness(
    taskmq: Taskmq, project: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Alive: also while the store is away. Ready: only with it. A frozen worker does not answer; a killed one is gone,
    whatever its handlers have forked.
    """
    (project / "shop.py").write_text(SHOP)
    name = f"mail-{os.getpid()}"  # the machine may run other workers

    def run_health(*arguments: str) -> tuple[int, str]:
        ran = taskmq("health", "--name", name, *arguments)
        return ran.code, ran.out + ran.err

    with own_server() as server, ExitStack() as stack:
        monkeypatch.setenv("STORE", server.url())
        command = [sys.executable, "-m", "taskmq", "worker", "shop:app", "--name", name]
        worker = stack.enter_context(subprocess.Popen(command))
        stack.callback((project / "over").touch)
        stack.callback(worker.kill)
        with App(server.url()) as app:
            app.ref("shop.leaves_a_fork").enqueue().result(timeout=60)
        assert (run_health(), run_health("--ready")) == ((0, f"alive: {worker.pid}\n"), (0, f"ready: {worker.pid}\n"))
        for selected in (["--app", "shop"], ["--app", "shop:app"], ["--pid", str(worker.pid)]):
            assert run_health(*selected) == (0, f"alive: {worker.pid}\n")
        assert run_health("--app", "blog") == (1, f"taskmq: no worker here matches --app blog --name {name}\n")
        assert run_health("--pid", "1") == (1, f"taskmq: no worker here matches --name {name} --pid 1\n")
        assert run_health("--name", f"{name}-2") == (1, f"taskmq: no worker here matches --name {name}-2\n")
        server.kill()
        assert (run_health()[0], run_health("--ready")[0]) == (0, 4)
        freeze(worker)
        monkeypatch.setattr(health, "PROBE_TIMEOUT", 0.5)
        assert run_health() == (1, f"taskmq: the worker process {worker.pid} does not answer\n")
        worker.kill()
        worker.wait()
        assert run_health() == (1, f"taskmq: no worker here matches --name {name}\n")


def test_probe_fails_without_a_worker(taskmq: Taskmq, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("taskmq.cli.health.find_workers", list)
    ran = taskmq("health")
    assert (ran.code, ran.err) == (1, "taskmq: no worker is running here\n")


def test_a_probe_loads_no_app(project: Path) -> None:
    """It runs every few seconds in every container: neither the library nor a store is imported for it."""
    code = (
        "import sys\nfrom click.testing import CliRunner\nfrom taskmq.cli.main import cli\n"
        "CliRunner().invoke(cli, ['health', '--name', 'absent'])\n"
        "print(*(name for name in sys.modules if 'taskmq' in name))"
    )
    ran = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    loaded = set(ran.stdout.split())
    assert "taskmq._worker.services.health" in loaded
    assert not loaded & {"taskmq.app", "taskmq._stores.base", "taskmq._worker.worker"}
