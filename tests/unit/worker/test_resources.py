"""Resources in workers, sandboxes, ``apply()`` and eager mode."""

import asyncio
import subprocess
import sys

import pytest

from taskmq import App, ConfigError, InvalidArgument, Retry, TaskState
from taskmq.testing import Sandbox
from tests.support.signals import TIMEOUT
from tests.support.waiting import until

pytestmark = pytest.mark.simulated

PROGRAM = """
import asyncio, os
from taskmq import App

app = App("sqlite:///tasks.db")

def record(event):
    with open("events", "a") as file:
        print(os.getpid(), event, file=file)

@app.resource
def settings():
    record("open-settings")
    yield os.getpid()
    record("close-settings")

@app.resource
async def client():
    if os.path.exists("broken"):
        raise OSError("the provider is down")
    record("open-client")
    yield settings.get(), asyncio.get_running_loop()
    record("close-client")

@app.task(name="ask")
async def ask():
    return client.get() == (os.getpid(), asyncio.get_running_loop())

@app.on("worker_start")
def warm_up(worker):
    if os.path.exists("bad-hook") and hasattr(worker, "index"):
        raise OSError
"""
POOLS = [["threads"], ["solo"], ["asyncio"], ["processes"], ["processes", "--preload"]]


def worker_command(folder, pool):
    (folder / "shop.py").write_text(PROGRAM)
    return [sys.executable, "-m", "taskmq", "worker", "shop:app", "--concurrency", "1", "--pool", *pool]


@pytest.mark.parametrize("pool", POOLS, ids="".join)
@pytest.mark.real_time
def test_a_worker_opens_resources_once_and_claims_nothing_if_one_fails(pool, tmp_path):
    command = worker_command(tmp_path, pool)
    with App(f"sqlite:///{tmp_path}/tasks.db") as app:
        handles = [app.ref("ask").enqueue() for _ in range(3)]
        (tmp_path / "broken").touch()
        failed = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=100, check=False)
        assert failed.returncode != 0
        assert "resource client failed to open: OSError: the provider is down" in failed.stderr
        assert [(handle.state(), handle.info().epoch) for handle in handles] == [(TaskState.QUEUED, 0)] * 3

        (tmp_path / "broken").unlink()
        (tmp_path / "events").unlink()
        subprocess.run([*command, "--burst"], cwd=tmp_path, capture_output=True, timeout=100, check=True)
        assert [handle.result(0) for handle in handles] == [True] * 3
    events = (tmp_path / "events").read_text().split()[1::2]
    assert events == ["open-settings", "open-client", "close-client", "close-settings"]


@pytest.mark.real_time
def test_doctor_names_a_worker_whose_start_hook_has_raised_in_a_child(tmp_path):
    (tmp_path / "bad-hook").touch()
    command = worker_command(tmp_path, ["processes"])
    with App(f"sqlite:///{tmp_path}/tasks.db") as app, subprocess.Popen(command, cwd=tmp_path) as worker:
        try:
            until(lambda: any("hook warm_up raised OSError" in finding.text for finding in app.doctor()), timeout=100)
        finally:
            worker.terminate()


def test_doctor_names_a_worker_whose_async_start_hook_has_raised():
    app = App("memory://")

    @app.on("worker_start")
    async def connect(worker):
        raise OSError

    with app, app.worker(name="first", queues="default"):
        until(lambda: any("worker first" in item.text and "connect raised" in item.text for item in app.doctor()))


class Service:
    def __init__(self, **settings):
        self.app = app = App("memory://", **settings)
        self.events = []

        @app.resource
        def settings():
            self.events.append("open-settings")
            yield "settings"
            self.events.append("close-settings")

        @app.resource
        async def client():
            async with asyncio.TaskGroup():
                await asyncio.sleep(0)
                self.events.append("open-client")
                yield settings.get(), asyncio.get_running_loop()
            self.events.append("close-client")

        @app.task
        async def ask() -> bool:
            return client.get() == ("settings", asyncio.get_running_loop())

        @app.task
        def read() -> str:
            return client.get()[0]

        self.client, self.ask, self.read = client, ask, read


ONCE = ["open-client", "open-settings", "close-client", "close-settings"]


def test_apply_and_eager_mode_open_resources_on_first_use_and_close_them_with_the_app():
    service = Service(eager=True)
    with service.app:
        assert service.events == []
        assert service.read.apply() == "settings"
        assert service.ask.apply()
        assert service.ask.enqueue().result()
    assert service.events == ONCE


def test_aapply_opens_an_async_resource_on_each_loop_of_its_callers():
    service = Service()
    with service.app:
        assert asyncio.run(service.ask.aapply())
        assert asyncio.run(service.ask.aapply())
    assert service.events.count("open-client") == service.events.count("close-client") == 2


def test_a_sandbox_opens_and_closes_resources():
    service = Service()
    with Sandbox(service.app):
        assert service.read.enqueue().result() == "settings"
        assert service.ask.enqueue().result()
    assert service.events == ONCE


def test_a_sandbox_opens_async_resources_on_the_loop_of_the_test():
    service = Service()

    async def run():
        with Sandbox(service.app):
            return await service.ask.enqueue().aresult()

    assert asyncio.run(run())
    assert sorted(service.events) == sorted(ONCE)


def test_a_replacement_applies_to_every_way_of_running_a_handler():
    service = Service()
    with Sandbox(service.app, resources={service.client: ["fake"]}):
        assert service.read.enqueue().result() == service.read.apply() == service.read() == "fake"
        with service.app.worker():
            assert service.read.enqueue().result(TIMEOUT) == "fake"
    assert "open-client" not in service.events


def test_bad_input_gets_a_clear_error():
    service = Service()
    app = service.app
    with pytest.raises(ConfigError, match="resource client is not open"):
        service.client.get()
    with pytest.raises(InvalidArgument, match="generator function"):
        app.resource(lambda: 1)
    with pytest.raises(InvalidArgument, match="not a resource of this app"):
        Sandbox(app, resources={"client": 1})

    @app.resource
    async def broken():
        raise OSError("refused")
        yield

    @app.task(retry=Retry(max_attempts=1))
    async def use() -> None:
        broken.get()

    with app:
        assert service.ask.apply()
        with pytest.raises(ConfigError, match="resource broken failed to open: OSError: refused"):
            use.apply()
