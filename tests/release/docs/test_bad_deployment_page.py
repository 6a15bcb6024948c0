"""The table of bad-deployment.md recovers the tasks in every state."""

import re
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskmq import Retry
from taskmq.cli.main import cli
from tests.support.waiting import until

PAGE = (Path(__file__).parents[3] / "docs/operation/bad-deployment.md").read_text()
(CODE,) = re.findall(r"```python\n(.*?)```", PAGE, re.DOTALL)
USER = {"email": "ada@example.org"}


def deploy(code):
    module = {"__name__": "shop"}
    exec(code, module)
    return module["app"], module["sync"]


def run(command):
    result = CliRunner().invoke(cli, command.split())
    assert result.exit_code == 0, result.output
    return result.output


@pytest.mark.simulated
def test_commands_of_the_page_recover_every_task(tmp_path, monkeypatch):
    monkeypatch.setenv("TASKMQ_URL", f"sqlite:///{tmp_path}/tasks.db")
    recovery = ["handler resume shop.sync", *re.findall(r"^\| .* \| `taskmq (.+?)` \|", PAGE, re.MULTILINE)]
    app, sync = deploy(CODE)
    with app, app.worker():
        once = sync.using(retry=Retry(max_attempts=1))
        ordered = once.using(partition="acme", ordered_by="user-7")
        slow = sync.using(retry=Retry(max_attempts=3, base="1h", cap="1h", jitter=False))
        ids = [task.enqueue(USER).id for task in (sync, slow, once, ordered, ordered)]
        until(lambda: "shop.sync keeps failing with KeyError" in run("doctor"), "doctor is silent", 60)
        run("handler pause shop.sync")
        ids.append(sync.enqueue(USER).id)
        assert "its handler shop.sync is paused" in app.why(ids[-1])
    app, _ = deploy(CODE.replace('["e_mail"]', '["email"]'))
    with app, app.worker():
        for command in recovery:
            run(command)
        assert [app.handle(task_id).result(timeout=60) for task_id in ids] == [USER["email"]] * 6
