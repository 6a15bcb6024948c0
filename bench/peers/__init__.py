"""The libraries that taskmq is compared with. Each has its own environment, because their requirements conflict.

An environment is created on first use with pip or npm (apt-get install npm), in ``.peers`` of the working tree or in
TASKMQ_BENCH_PEERS. Sidekiq comes from Debian (apt-get install ruby-sidekiq), and Temporal's server from conda-forge.
Every Python environment has ``hiredis``, which makes redis-py faster. To measure newer versions, remove the folder.
"""

import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path
from typing import ClassVar

from bench.support.cpu import Load, Rate

HERE = Path(__file__).resolve().parent
HOME = Path(os.environ.get("TASKMQ_BENCH_PEERS", HERE.parent.parent / ".peers"))
TIMEOUT = 180.0


@dataclass(frozen=True)
class Peer:
    """A library: the packages of its environment, and the command that starts one worker process.

    The library gets ``pace`` times fewer tasks than taskmq, so that its rounds take about as long.
    """

    name: str
    packages: Sequence[str] = ()
    worker: Sequence[str] = ()
    pace: int = 10
    ways: ClassVar[Sequence[str]] = ("single", "flushed", "hundred", "work")
    """The measurements that apply to the library."""

    def python(self) -> str:
        """Return the Python of the library's environment, which for taskmq is the running one."""
        if not self.packages:
            return sys.executable
        install_folder = HOME / self.name
        marker, package_list = install_folder / "ready", " ".join(self.packages)
        if not marker.exists() or marker.read_text() != package_list:
            print(f"making {install_folder}", flush=True)
            subprocess.run([sys.executable, "-m", "venv", "--clear", install_folder], check=True)
            pip = [f"{install_folder}/bin/pip", "install", "--quiet", "--disable-pip-version-check"]
            subprocess.run([*pip, *self.packages, "hiredis"], check=True)
            marker.write_text(package_list)
        return str(install_folder / "bin/python")

    @cache  # noqa: B019  # there are ten of them
    def version(self) -> str:
        """Return the installed version."""
        code = f"from importlib.metadata import version; print(version({self.name!r}))"
        return self._run([self.python(), "-c", code]).strip()

    def enqueue_rate(self, mode: str, url: str, tasks: int) -> Rate:
        """Return the tasks per second of enqueueing in one of the modes of ``peer.py``."""
        environment = environment_with(URL=url, TASKS=str(tasks))
        with subprocess.Popen(
            self._publish(mode), cwd=HERE, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE
        ) as producer:
            assert producer.stdout is not None
            producer.stdout.readline()
            load = Load()
            if not (line := producer.stdout.readline()):
                raise RuntimeError(f"the producer of {self.name} has failed")
            return Rate(float(line), load.cores)

    def worker_rate(self, url: str, tasks: int, settle_down: Callable[[], None]) -> Rate:
        """Return the worker's tasks per second, excluding the first tenth of the tasks."""
        with tempfile.NamedTemporaryFile() as marks:
            environment = environment_with(URL=url, TASKS=str(tasks), MARKS=marks.name)
            self.fill(environment)
            settle_down()
            with subprocess.Popen(
                self.command(url), cwd=HERE, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
            ) as worker:
                try:
                    _wait_for(1, marks.name, worker, self.name)
                    load = Load()
                    first, last = _wait_for(2, marks.name, worker, self.name)
                    return Rate(0.9 * tasks / (last - first), load.cores)
                finally:
                    stop(worker)

    def fill(self, environment: dict[str, str]) -> None:
        """Enqueue the tasks with which the worker is measured."""
        subprocess.run(self._publish("fill"), cwd=HERE, env=environment, check=True, stdout=subprocess.DEVNULL)

    def command(self, url: str) -> list[str]:
        """Return the worker's command."""
        program, *arguments = self.worker
        return [str(Path(self.python()).parent / program), *(url if word == "URL" else word for word in arguments)]

    def _publish(self, mode: str) -> list[str]:
        # Import the module, because some libraries name a handler by its module, which must not be __main__.
        return [self.python(), "-c", f"from with_{self.name.replace('-', '_')} import publish; publish()", mode]

    def _run(self, arguments: Sequence[str]) -> str:
        return subprocess.run(
            arguments, cwd=HERE, env=environment_with(), check=True, stdout=subprocess.PIPE, text=True
        ).stdout


class Prefork(Peer):
    """Celery with its default pool, a child for each core."""

    ways = ("work",)

    def version(self) -> str:  # type: ignore[override]
        return f"{super().version()} prefork"


class BullMQ(Peer):
    """BullMQ, for Node."""

    ways = ("work",)

    def version(self) -> str:  # type: ignore[override]
        install_folder = HOME / "bullmq"
        if not (install_folder / "ready").exists():
            install_folder.mkdir(parents=True, exist_ok=True)
            print(f"making {install_folder}", flush=True)
            npm = ["npm", "install", "--silent", "--no-fund", "--no-audit"]
            subprocess.run([*npm, "bullmq", "ioredis"], cwd=install_folder, check=True)
            (install_folder / "ready").touch()
        return str(json.loads((install_folder / "node_modules/bullmq/package.json").read_text())["version"])

    def fill(self, environment: dict[str, str]) -> None:
        subprocess.run(["node", f"{HERE}/with_bullmq.js", "fill"], env=environment, check=True)

    def command(self, url: str) -> list[str]:
        return ["node", f"{HERE}/with_bullmq.js", "work"]


class Sidekiq(Peer):
    """Sidekiq, for Ruby."""

    ways = ("work",)

    def version(self) -> str:  # type: ignore[override]
        return self._run(["ruby", "-e", "require 'sidekiq'; print Sidekiq::VERSION"])

    def fill(self, environment: dict[str, str]) -> None:
        # With Debian's Sidekiq, the Redis client prints hundreds of warnings.
        subprocess.run(["ruby", f"{HERE}/with_sidekiq.rb"], env=environment, check=True, stderr=subprocess.DEVNULL)

    def command(self, url: str) -> list[str]:
        return ["sidekiq", "-r", f"{HERE}/with_sidekiq.rb"]


OURS = Peer("taskmq", (), ("python", "-m", "taskmq", "worker", "with_taskmq:app", "--log-level", "error"), 1)
HUEY = Peer("huey", ("huey", "redis"), ("huey_consumer", "with_huey.huey", "-w", "8", "-k", "thread"))
_CELERY_WORKER = (
    *("celery", "-A", "with_celery", "worker", "-l", "critical"),
    *("--without-gossip", "--without-mingle", "--without-heartbeat"),
)
CELERY = Peer("celery", ("celery[redis]",), (*_CELERY_WORKER, "-P", "threads", "-c", "8"))
DRAMATIQ = Peer("dramatiq", ("dramatiq[redis]",), ("dramatiq", "with_dramatiq", "-p", "1", "-t", "8"))
PGQUEUER = Peer("pgqueuer", ("pgqueuer[asyncpg]", "psycopg[binary]", "uvloop"), ("python", "with_pgqueuer.py"), 1)
PROCRASTINATE = Peer(
    "procrastinate",
    ("procrastinate", "psycopg[binary]"),
    ("procrastinate", "-a", "with_procrastinate.app", "worker", "-c", "100"),
)
DBOS = Peer("dbos", ("dbos",))
TEMPORAL = Peer("temporalio", ("temporalio",))
DJANGO_TASKS_DB = Peer("django-tasks-db", ("django", "django-tasks-db", "psycopg[binary]"))
PEERS = {
    "redis": (
        CELERY,
        DRAMATIQ,
        Peer("rq", ("rq",), ("rq", "worker", "--worker-class", "rq.SimpleWorker", "--url", "URL", "--quiet")),
        HUEY,
        Peer("arq", ("arq",), ("arq", "with_arq.WorkerSettings")),
        Peer("saq", ("saq[redis]", "typing-extensions"), ("saq", "with_saq.settings", "--quiet")),
        Peer("taskiq", ("taskiq", "taskiq-redis"), ("taskiq", "worker", "with_taskiq:broker", "-w", "1")),
        BullMQ("bullmq", pace=2),
        Sidekiq("sidekiq", pace=2),
    ),
    "rabbitmq": (CELERY, Prefork(CELERY.name, CELERY.packages, _CELERY_WORKER)),
    "sqlite": (
        HUEY,
        Peer("taskmq-py", ("taskmq-py",), ("taskmq", "--app", "with_taskmq_py:app", "worker", "-c", "8")),
    ),
    "postgresql": (PROCRASTINATE, PGQUEUER),
}
"""The libraries, by store."""


def environment_with(**variables: str) -> dict[str, str]:
    """Return the environment variables for a library's program."""
    return {**os.environ, "PYTHONPATH": str(HERE), "NODE_PATH": str(HOME / "bullmq/node_modules"), **variables}


def _wait_for(count: int, marks: str, worker: subprocess.Popen[bytes], name: str) -> list[float]:
    end = time.monotonic() + TIMEOUT
    while len(lines := Path(marks).read_text().splitlines()) < count:
        if worker.poll() is not None or time.monotonic() > end:
            raise RuntimeError(f"the worker of {name} stopped or timed out")
        time.sleep(0.01)
    return sorted(map(float, lines))


def stop(worker: subprocess.Popen[bytes]) -> None:
    """Stop a worker, and kill it if it does not exit in time."""
    worker.terminate()
    try:
        worker.wait(20)
    except subprocess.TimeoutExpired:
        worker.kill()
