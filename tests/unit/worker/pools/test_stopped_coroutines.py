"""Coroutines and async hooks around the death of a child process."""

import pytest

from taskmq import App, TaskState
from tests.support.waiting import until
from tests.unit.celery.project import Project

MODULE = """
import asyncio, os, time
from taskmq import App, Retry

app = App(lease=3)
once = Retry(max_attempts=1)

def note(line):
    with open("log", "a") as file:
        print(line, file=file)

def hang():
    note(f"thread in {os.getpid()}")
    time.sleep(600)

@app.resource
async def database():
    yield note

@app.task(name="collect", timeout=2, ordered_by="device-7", retry=once)
async def collect():
    try:
        await asyncio.wait_for(asyncio.to_thread(hang), 0.01)
    except TimeoutError:
        return 7

@app.task(name="save", timeout=1, ordered_by="user-7", retry=once)
async def save():
    await asyncio.to_thread(hang)

@app.task(name="render", retry=once)
async def render():
    note("rented")
    try:
        await asyncio.sleep(600)
    finally:
        await asyncio.sleep(1.2)
        note("freed")

@app.task(name="transfer")
def transfer():
    note("locked")
    try:
        time.sleep(600)
    finally:
        time.sleep(0.5)
        note("unlocked")

@app.task(name="crash", retry=once)
def crash():
    os._exit(1)

@app.on("failed")
async def failed(context, error):
    database.get()(f"failed {context.handler}")

@app.on("dead")
async def dead(context, outcome):
    database.get()(f"dead {context.handler}")

@app.on("aborted")
async def aborted(task):
    database.get()(f"aborted {task.handler}")
"""


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    folder = tmp_path_factory.mktemp("project")
    url = f"sqlite:///{folder}/tasks.db"
    project = Project(folder, {"shop": MODULE}, TASKMQ_URL=url)
    with App(url) as app, project.process("-m", "taskmq", "worker", "shop", "--pool=processes", "--concurrency=1"):
        yield project, app


def test_child_is_killed_if_a_thread_outlasts_the_timeout_of_an_ordered_task(deployment):
    _, app = deployment
    handle = app.ref("save", ordered_by="user-7").enqueue()
    until(lambda: handle.state() is TaskState.FAILED, timeout=60)
    assert "the process that ran it was killed" in handle.info().error


def test_result_is_kept_if_a_thread_that_the_handler_has_given_up_outlasts_the_timeout(deployment):
    _, app = deployment
    assert app.ref("collect", ordered_by="device-7").enqueue().result(60) == 7


@pytest.mark.parametrize("cause", ["timeout", "cancellation"])
def test_child_lets_a_cancelled_coroutine_clean_up(deployment, cause):
    project, app = deployment
    freed_count = project.lines().count("freed")
    handle = app.ref("render", **({"timeout": 0.5} if cause == "timeout" else {})).enqueue()
    until(lambda: project.lines().count("rented") > freed_count, timeout=60)
    if cause == "cancellation":
        handle.cancel()
    until(lambda: handle.state().terminal, timeout=60)
    assert project.lines().count("freed") == freed_count + 1


def test_cancelled_function_runs_its_finally_block(deployment):
    project, app = deployment
    handle = app.ref("transfer").enqueue()
    until(lambda: "locked" in project.lines(), timeout=60)
    handle.cancel()
    until(lambda: handle.state().terminal, timeout=60)
    assert (handle.state(), "unlocked" in project.lines()) == (TaskState.CANCELLED, True)


def test_async_hooks_in_the_main_process_get_async_resources(deployment):
    project, app = deployment
    app.ref("crash").enqueue()
    project.script("import shop; shop.crash.using(run_after='1h').enqueue().cancel()")
    until(lambda: {"failed crash", "dead crash", "aborted crash"} <= set(project.lines()), timeout=60)
