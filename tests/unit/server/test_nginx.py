"""Two servers behind nginx, as docs/operation/server-operation.md configures it."""

import re
import shutil
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from taskmq.client import Client, Execution, Worker
from tests.support.servers import free_port, skip_without
from tests.support.waiting import until
from tests.unit.server.commands import PLACE, ROOT, run, server
from tests.unit.server.databases import database


@contextmanager
def nginx(path: Path, *servers: str) -> Iterator[str]:
    """The configuration of the manual, with these servers and without TLS; its URL."""
    program = shutil.which("nginx") or shutil.which("nginx", path="/usr/sbin")
    if program is None:
        skip_without("nginx", "apt-get install nginx")
    port = free_port()
    (documented,) = re.findall(
        r"```nginx\n(.*?)```", (ROOT / "docs/operation/server-operation.md").read_text(), re.DOTALL
    )
    lines = [line for line in documented.splitlines() if "ssl_" not in line]
    text = "\n".join(lines).replace("listen 8443 ssl", f"listen 127.0.0.1:{port}")
    for create_database, address in zip(("10.0.0.1:8080", "10.0.0.2:8080"), servers, strict=True):
        assert create_database in text
        text = text.replace(create_database, address)
    folders = "".join(
        f"{kind}_temp_path {path}/{kind};" for kind in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
    )
    head = f"daemon off; pid {path}/nginx.pid; error_log {path}/error.log; events {{}}"
    (path / "nginx.conf").write_text(f"{head} http {{ access_log off; {folders} {text} }}")
    process = subprocess.Popen(
        [program, "-p", str(path), "-e", str(path / "error.log"), "-c", str(path / "nginx.conf")]
    )
    try:
        until((path / "nginx.pid").exists)  # it listens by then
        yield f"http://127.0.0.1:{port}"
    finally:
        process.terminate()
        process.wait(10)


class Load:
    """A continuous submitter and a worker with five slots, both using this URL.

    ``taken`` holds the tasks whose submit was acknowledged, and ``done`` those that have run.
    """

    def __init__(self, url: str, credentials: str, *, tries: int) -> None:
        self.taken: list[str] = []
        self.done: list[str] = []
        self.failed: list[BaseException] = []
        self.api = Client(url, credentials, max_retries=tries - 1)
        self.worker = Worker(self.api, ["initial"], 5, handlers={"h": self._run})
        self._over = threading.Event()
        self._producer = threading.Thread(target=self._submit)

    def __enter__(self) -> Load:
        self.worker.start()
        self._producer.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._over.set()
        self._producer.join(20)
        self.worker.stop()
        self.api.close()

    def _submit(self) -> None:
        try:
            while not self._over.wait(0.02):
                self.taken.append(self.api.submit_task(f"k{len(self.taken)}", queue="initial", handler="h").task_id)
        except BaseException as error:
            self.failed.append(error)

    def _run(self, execution: Execution) -> None:
        self.done.append(execution.task.task_id)

    def check(self) -> None:
        """Submit no more: no submit has failed, and each task that was taken has run once."""
        self._over.set()
        self._producer.join(20)
        assert self.failed == []
        until(lambda: len(self.done) >= len(self.taken))
        assert self.worker.drain(20)
        assert sorted(self.done) == sorted(self.taken)
        assert {(task.state, task.attempt) for task in self.api.list_tasks()} == {("SUCCEEDED", 1)}


def create_database(path: Path, *database: str) -> str:
    """Make a database for servers; the file with credentials for it."""
    credentials = str(path / "c.json")
    assert run(path, "migrate", "up", *database)[0] == 0
    assert run(path, "admin", "bootstrap", *database, *PLACE, "--worker-access", "--output", credentials)[0] == 0
    return credentials


def test_restarting_one_server_after_the_other_refuses_no_submit(tmp_path: Path) -> None:
    """Each submit is taken at its first try while both servers are restarted, and each task runs."""
    credentials, ports = create_database(tmp_path), [free_port(), free_port()]
    with ExitStack() as stack:
        nodes = [stack.enter_context(ExitStack()) for _ in ports]
        for node, port in zip(nodes, ports, strict=True):
            node.enter_context(server(tmp_path, "--http-addr", f"127.0.0.1:{port}"))
        url = stack.enter_context(nginx(tmp_path, *(f"127.0.0.1:{port}" for port in ports)))
        load = stack.enter_context(Load(url, credentials, tries=1))
        for node, port in zip(nodes, ports, strict=True):
            before = len(load.taken)
            node.close()
            node.enter_context(server(tmp_path, "--http-addr", f"127.0.0.1:{port}"))
            assert len(load.taken) > before
        load.check()


@pytest.mark.parametrize("kind", ["postgresql", "mariadb"])
def test_killed_server_loses_no_tasks(kind: str, tmp_path: Path) -> None:
    """Every accepted task runs once, because the worker resumes on the other server without losing a lease."""
    database_option = "--database", database(kind, tmp_path)
    credentials, ports = create_database(tmp_path, *database_option), [free_port(), free_port()]
    with ExitStack() as stack:
        first, second = (
            server(tmp_path, *database_option, "--http-addr", f"127.0.0.1:{port}", killed=not number)
            for number, port in enumerate(ports)
        )
        process, _ = stack.enter_context(first)
        url = stack.enter_context(nginx(tmp_path, *(f"127.0.0.1:{port}" for port in ports)))
        load = stack.enter_context(Load(url, credentials, tries=5))
        until(lambda: load.done)  # by a worker that is connected to the only server there is
        stack.enter_context(second)
        process.kill()
        process.wait(10)
        before = len(load.done)
        until(lambda: len(load.done) > before + 20)
        load.check()
