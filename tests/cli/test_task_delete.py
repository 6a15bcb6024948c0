"""``taskmq task delete``."""

from __future__ import annotations

import json

from click.testing import CliRunner

from taskmq import App, Dead, TaskState, current
from taskmq.cli.task import command
from tests.support.waiting import until


def test_delete_erases_one_customers_tasks_with_their_values_and_keys(tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db"
    app = App(url)

    @app.task
    def page(number: int) -> int:
        if not number:
            raise Dead("empty")
        return current().checkpoint("read", lambda: number)

    def delete(*arguments, confirmation=None):
        return CliRunner().invoke(command, ["delete", "--url", url, *arguments], input=confirmation)

    with app:
        with app.worker():
            own = page.using(tags=["acme"], key="first")
            finished, other = own.enqueue(1), page.using(tags=["other"]).enqueue(2)
            workflow = app.start([page.step(3), page.step(page.step(0))], tags=["acme"])
            until(lambda: workflow.state() is TaskState.FAILED and finished.state().terminal and other.state().terminal)

        assert delete("--yes").exit_code == delete("--tag", "", "--yes").exit_code == 2
        assert delete("--tag", "acme", confirmation="n").exit_code == 1
        assert json.loads(delete("--tag", "acme", "--yes", "--json").output) == {"deleted": 4, "remaining": 1}
        assert delete("--tag", "acme", "--yes", "--cancel").output == "deleted: 1\n"
        assert [task.id for task in app.tasks()] == [other.id]
        assert app.store.load_checkpoints([finished.id]) == [{}]
        assert not own.enqueue(9).duplicate
