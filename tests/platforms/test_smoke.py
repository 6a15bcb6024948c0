"""A new user's first steps work under the macOS simulation, and under Wine with ``make test-windows``."""

from __future__ import annotations

import re
import socket
import urllib.request
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import pytest

from tests.platforms.project import JOBS, WINE_PYTHON, Project
from tests.sizes import exhaustive
from tests.support.servers import redis_server
from tests.support.silent_proxy import SilentProxy
from tests.support.sql_servers import postgres_server

STORES = ("sqlite", "redis", "postgresql")
POOLS = ("threads", "asyncio", "solo", "processes")
TASKMQ = ("-m", "taskmq", "--debug")

every_store = pytest.mark.parametrize(
    "store", ["sqlite", *(pytest.param(store, marks=exhaustive) for store in STORES[1:])]
)


@pytest.fixture
def store() -> str:
    return "sqlite"


@pytest.fixture
def url(store: str, tmp_path: Path) -> Iterator[str]:
    """Yield the store's URL. Servers are reached over TCP, because Windows has no Unix sockets."""
    if store == "sqlite":
        yield "sqlite:///taskmq.db"
        return
    if store == "redis":
        path, template = redis_server().socket, "redis://127.0.0.1:PORT"
    else:
        options = quote(f"-csearch_path={postgres_server().place(str(tmp_path))}")
        path = f"{postgres_server().folder}/.s.PGSQL.5432"
        template = f"postgresql://postgres@127.0.0.1:PORT/postgres?options={options}"

    def connect() -> socket.socket:
        connection = socket.socket(socket.AF_UNIX)
        connection.connect(path)
        return connection

    with closing(SilentProxy(connect)) as proxy:
        yield template.replace("PORT", str(proxy.port))


@pytest.fixture
def project(tmp_path: Path, url: str) -> Iterator[Project]:
    with closing(Project(tmp_path, url)) as project:
        yield project


@pytest.mark.parametrize("store", STORES)
def test_quick_start_runs(project: Project, store: str) -> None:
    output = project.run("shop.py")
    assert "Hello Ada! Hello Ada! True" in output
    assert re.search("pack.*label.*send", output, re.DOTALL)
    assert "Traceback" not in output
    if store == "sqlite" and not WINE_PYTHON:
        assert (project.folder / "taskmq.db").stat().st_mode & 0o007 == 0
        assert list(project.folder.glob("taskmq.db.*")) == []


@exhaustive
def test_demo_runs(project: Project) -> None:
    assert "order A: check → " in project.run("-m", "examples.demo.demo", "--out", "out")


@pytest.mark.parametrize(
    ("store", "pool"),
    [
        pytest.param(store, pool, marks=() if store == "sqlite" or pool == "threads" else exhaustive)
        for store in STORES
        for pool in POOLS
    ],
)
def test_pool_enforces_timeouts_and_finishes_running_task_after_ctrl_c(project: Project, pool: str) -> None:
    slots = "2" if pool in ("threads", "asyncio") else "1"
    worker = project.start(*TASKMQ, "worker", "jobs:app", "--pool", pool, "--concurrency", slots)
    worker.wait_for("handlers: ")
    failing = ["async_hang", *(["hang", "crash"] if pool == "processes" else [])]
    *errors, results = project.evaluate(
        f"for task in [{', '.join(failing)}]: print(outcome(task.enqueue()))\n"
        "print(len(outcome(echo.enqueue('a' * 100_000))), outcome(aecho.enqueue('b')))\n"
        "slow.enqueue()"
    ).splitlines()
    expected = ["0.3 s", "0.3 s.*was killed", "exited with code 3"]
    assert len(errors) == len(failing)
    assert all(map(re.search, expected, errors)), errors
    assert results == "100000 b"
    worker.wait_until((project.folder / "started").exists)
    worker.press_ctrl_c()
    worker.wait_for("stopping")
    (project.folder / "release").touch()
    worker.assert_clean_exit()
    assert (project.folder / "finished").exists()


@exhaustive
def test_second_ctrl_c_abandons_running_task(project: Project) -> None:
    project.evaluate("slow.enqueue()")
    worker = project.start(*TASKMQ, "worker", "jobs:app", "--pool", "processes", "--concurrency", "1", "--grace", "1h")
    worker.wait_until((project.folder / "started").exists)
    worker.press_ctrl_c()
    worker.wait_for("stopping")
    worker.press_ctrl_c()
    worker.assert_clean_exit()
    assert not (project.folder / "finished").exists()


@every_store
def test_dev_finishes_running_task_before_reloading(project: Project) -> None:
    project.evaluate("slow.enqueue()")
    dev = project.start(*TASKMQ, "dev", "jobs:app", "--grace", "60")
    dev.wait_until((project.folder / "started").exists)
    (project.folder / "jobs.py").write_text(JOBS.replace("return text", "return 'reloaded'"))
    dev.wait_for("stopping")
    (project.folder / "release").touch()
    dev.wait_for("handlers: ", count=2)
    assert (project.folder / "finished").exists()
    assert project.evaluate("print(outcome(echo.enqueue('a')))") == "reloaded\n"
    dev.press_ctrl_c()
    dev.assert_clean_exit()


@every_store
def test_doctor_and_web_show_an_enqueued_task(project: Project) -> None:
    (project.folder / "a").touch()  # a wildcard expansion would turn ["a"] into this file's name
    project.run(*TASKMQ, "enqueue", "jobs.echo", "--args", '["a"]', "--app", "jobs:app")
    doctor = project.start(*TASKMQ, "doctor", "--app", "jobs:app")
    assert doctor.wait() in (0, 1)
    assert "worker" in doctor.output
    assert "Traceback" not in doctor.output
    web = project.start(*TASKMQ, "web", "--app", "jobs:app", "--listen", "127.0.0.1:0")
    web.wait_for("http://")
    browser = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPCookieProcessor())
    (address,) = re.findall(r"http://127\.0\.0\.1\S+", web.output)
    for _ in range(5):
        with browser.open(address, timeout=60) as page:
            assert b"default" in page.read()
    web.press_ctrl_c()
    web.assert_clean_exit()


@every_store
def test_schedules_run(project: Project) -> None:
    output = project.evaluate(
        "import threading\n"
        "app.schedule('utc', echo.message('a'), cron='0 3 * * *')\n"
        "app.schedule('warsaw', echo.message('a'), cron='0 3 * * *', tz='Europe/Warsaw')\n"
        "ticked = threading.Event()\n"
        "@app.every('1s')\n"
        "def tick() -> None: ticked.set()\n"
        "with app.worker(): print(ticked.wait(60))"
    )
    assert output.endswith("True\n")


def test_pytest_plugin_runs_tasks(project: Project) -> None:
    (project.folder / "pytest.ini").write_text("[pytest]\ntaskmq_app = shop:app\n")
    (project.folder / "test_shop.py").write_text(
        "from shop import greet\n"
        "def test_greet(taskmq_sandbox):\n"
        "    handle = greet.enqueue('Ada')\n"
        "    taskmq_sandbox.run()\n"
        "    assert handle.result(timeout=1) == 'Hello Ada!'\n"
    )
    assert "1 passed" in project.run("-m", "pytest", "-q", "-p", "no:cacheprovider")


def test_missing_features_are_rejected_with_an_alternative(project: Project) -> None:
    (line,) = project.run("-m", "taskmq", "health", code=2).splitlines()
    assert "on Linux only: use taskmq status" in line
    if WINE_PYTHON:
        for url in ("unix:///nowhere/redis.sock", "mysql://user@localhost/shop?unix_socket=/nowhere/mysql.sock"):
            (line,) = project.run("-m", "taskmq", "status", "--url", url, code=2).splitlines()
            assert "not available on Windows: give a host and a port" in line
