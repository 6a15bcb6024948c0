"""Servers and workers fire the ticks of one store together while some of them freeze or die."""

import signal
import sys
from contextlib import ExitStack, closing
from pathlib import Path
from uuid import uuid4

import pytest

from taskmq import App
from taskmq._server.database import migrations, tenants
from taskmq._server.database.engine import Database
from tests.support.guarded import GuardedProcess, freeze
from tests.support.servers import redis_server
from tests.support.waiting import until
from tests.system.torture import clocks
from tests.unit.server.commands import ROOT
from tests.unit.server.databases import database

TIMEOUT = 90.0
SECOND = 1_000_000
APART = 600.0


def environment(url: str) -> str:
    """A new environment of a server's database."""
    migrations.up(url)
    with closing(Database(url)) as opened, opened.write() as connection:
        return tenants.make_scope(connection, "app", "ns", "test").environment_id


@pytest.mark.parametrize(("store", "crew"), [("postgresql", "server worker " * 3), ("redis", "worker worker")])
def test_tick_creates_one_task_across_nodes(store: str, crew: str, tmp_path: Path) -> None:
    """With clocks ten minutes apart, the process that fires ticks is frozen, resumed and killed."""
    if store == "redis":
        url, namespace = redis_server().url(f"{uuid4().hex}:"), "default"
    else:
        url = database(store, tmp_path)
        namespace = environment(url)
    with ExitStack() as stack:
        app = stack.enter_context(App(url, namespace=namespace))
        message = app.ref("h", queue="q").message()
        app.schedule("s", message, every="1s", misfire="all", overlap="allow")

        def ticks() -> list[int]:
            return sorted(task.tick.at // SECOND for task in app.tasks(tag="schedule:s") if task.tick)

        def start(number: int, kind: str) -> GuardedProcess:
            clock = tmp_path / f"{number}.clock"
            clocks.make(clock)
            clocks.jump(clock, APART * (number % 3 - 1))
            command = [sys.executable, "-m", "tests.unit.server.scheduler_process", kind, url, namespace, str(clock)]
            log = stack.enter_context((tmp_path / f"{number}.log").open("wb"))
            process = GuardedProcess(command, str(tmp_path), cwd=ROOT, stdout=log, stderr=log)
            stack.callback(process.wait)
            stack.callback(process.kill)
            return process

        def keep_running() -> None:
            seen = len(ticks())
            until(lambda: len(ticks()) > seen + 1, f"no further ticks; see {tmp_path}", TIMEOUT)

        first, *other_kinds = crew.split()
        deciding = start(0, first)  # alone, so it has the right to
        keep_running()
        for number, kind in enumerate(other_kinds, 1):
            start(number, kind)
        freeze(deciding)
        keep_running()
        deciding.send_signal(signal.SIGCONT)
        keep_running()
        deciding.kill()
        keep_running()
        app.schedule("s").pause()
        tick_seconds = ticks()
    assert tick_seconds == list(range(tick_seconds[0], tick_seconds[-1] + 1)), "each second once"
