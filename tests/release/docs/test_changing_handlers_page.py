"""Check "Changing handlers" in deploy.md by running two versions of an app side by side and killing their processes."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskmq import App, TaskState

ROOT = Path(__file__).parents[3]
OLD_SHOP = """
from taskmq import App

app = App()


@app.task
def send(to: str) -> str:
    return f"mail to {to}"


@app.task
def resize(photo: str, width: int) -> str:
    return f"{photo}, {width} wide"
"""
NEW_SHOP = """
from taskmq import App

app = App()


@app.task(aliases=["shop.send"])
def send_mail(to: str, lang: str = "en") -> str:
    return f"mail to {to} in {lang}"


@app.task
def resize(photo: str, width: int, height: int) -> str:
    return f"{photo}, {width} x {height}"


@app.task
def invoice(number: int) -> str:
    return f"invoice {number}"
"""
ROUNDS = 150


class Site:
    """Both versions of a shop, in separate folders, on one store."""

    def __init__(self, folder: Path) -> None:
        self.url = f"sqlite:///{folder}/q.db"
        self.folders = {"old": folder / "old", "new": folder / "new"}
        for version_folder, code in zip(self.folders.values(), (OLD_SHOP, NEW_SHOP), strict=True):
            version_folder.mkdir()
            (version_folder / "shop.py").write_text(code)
        self.workers: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, version: str, *arguments: str) -> subprocess.Popen[bytes]:
        env = {"PYTHONPATH": f"{ROOT}{os.pathsep}.", "TASKMQ_URL": self.url}
        return subprocess.Popen(
            [sys.executable, *arguments], cwd=self.folders[version], env=env, stdout=subprocess.PIPE
        )

    def work(self, version: str) -> None:
        pool = {"old": "threads", "new": "processes"}[version]
        arguments = "-m", "taskmq", "worker", "shop", "--concurrency", "2", "--pool", pool
        self.workers[version] = self.start(version, *arguments)

    def publish(self, version: str, *calls: str) -> list[str]:
        """Publish each of these calls many times, as this version of the app does; the ids."""
        messages = ", ".join(f"shop.{call.replace('(', '.message(', 1)}" for call in calls)
        code = (
            f"import json, shop; messages = [m for _ in range({ROUNDS}) for m in ({messages},)]; "
            "print(json.dumps([handle.id for handle in shop.app.enqueue_many(messages)]))"
        )
        out, _ = self.start(version, "-c", code).communicate(timeout=60)
        ids: list[str] = json.loads(out)
        return ids

    def end(self) -> None:
        for worker in self.workers.values():
            worker.kill()
            worker.communicate()


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    site = Site(tmp_path)
    yield site
    site.end()


def test_two_versions_side_by_side_lose_nothing(site: Site) -> None:
    """What either version publishes is run by a worker that can, also if each of them is killed and comes again."""
    with App(site.url) as app:
        app.queue("default").configure(lease=0.5)
        for version in site.folders:
            site.work(version)
        expected_results = {
            "old": {"send('Ada')": {"mail to Ada", "mail to Ada in en"}, "resize('p', 1)": {"p, 1 wide"}},
            "new": {
                "send_mail('Bob', 'pl')": {"mail to Bob in pl"},
                "resize('p', 1, 2)": {"p, 1 x 2"},
                "invoice(7)": {"invoice 7"},
            },
        }
        ids = {version: site.publish(version, *calls) for version, calls in expected_results.items()}
        for version, worker in list(site.workers.items()):
            worker.send_signal(signal.SIGKILL)
            worker.communicate()
            site.work(version)
        for version, calls in expected_results.items():
            for number, task_id in enumerate(ids[version]):
                deadline = time.monotonic() + 60
                while not (task := app.get(task_id)).state.terminal:
                    assert time.monotonic() < deadline, app.why(task_id)
                    time.sleep(0.02)
                assert task.state is TaskState.SUCCEEDED, task
                assert task.result in list(calls.values())[number % len(calls)]
