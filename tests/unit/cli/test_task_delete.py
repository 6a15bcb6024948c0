"""``taskmq task delete``."""

import json
import logging
import threading

import pytest
from click.testing import CliRunner

from taskmq import App, Dead, Limit, TaskState, current
from taskmq.cli.task import command
from tests.support.signals import TIMEOUT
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


def test_delete_erases_both_partitions_of_a_name_and_says_what_remains(tmp_path):
    url, release = f"sqlite:///{tmp_path}/tasks.db", threading.Event()
    app = App(url)

    @app.task
    def work(waits: bool) -> None:
        assert not waits or release.wait(TIMEOUT)

    def erase():
        arguments = ["delete", "--url", url, "--partition", "acme", "--cancel", "--yes"]
        return CliRunner().invoke(command, arguments, standalone_mode=False)

    with app, app.worker():
        work.using(partition="acme", limit=Limit("api:acme", rate="5/h")).enqueue(waits=False).result(TIMEOUT)
        work.using(ordered_by="acme").enqueue(waits=False).result(TIMEOUT)
        running = work.using(partition="acme").enqueue(waits=True)
        until(lambda: running.state() is TaskState.RUNNING)
        result = erase()
        assert result.return_value == 1
        assert "deleted: 2\nremaining: 1" in result.output
        assert "api:acme" in result.output
        release.set()
        until(lambda: running.state().terminal)
        assert erase().output == "deleted: 1\n"


@pytest.mark.parametrize(
    ("limit", "has_setting", "is_shared", "exit_code"),
    [
        (Limit("api", 2), False, False, 0),
        (Limit("api", 2), True, False, 1),
        (Limit("api", rate="5/h"), False, False, 1),
        (Limit("api", budget="5/h", cost=1), False, False, 1),
        (Limit("api", rate="5/h"), False, True, 0),
    ],
    ids=["slots", "setting", "rate", "budget", "shared rate"],
)
def test_erasing_fails_if_a_limit_key_of_the_customer_remains(limit, has_setting, is_shared, exit_code, tmp_path):
    url = f"sqlite:///{tmp_path}/tasks.db?synchronous=off"
    with App(url) as app:
        work = app.task(name="work")(lambda: None)
        with app.worker():
            for customer in ["acme", "other"][: 1 + is_shared]:
                work.using(tags=[customer], limit=limit).enqueue().result(TIMEOUT)
        if has_setting:
            app.limit("api").configure(n=1)
    arguments = ["delete", "--url", url, "--tag", "acme", "--cancel", "--yes"]
    result = CliRunner().invoke(command, arguments, standalone_mode=False)
    assert (result.return_value, "remain: api" in result.output) == (exit_code, bool(exit_code))


@pytest.mark.parametrize(("tags", "is_stored"), [(["ada", "ada"], True), (["ada", "bob"], False)])
def test_a_batch_stores_a_log_only_if_its_items_are_erased_together(tags, is_stored):
    app = App("memory://", task_log=True)

    @app.batch(size=2, wait="20s")
    def index(names: list[str]) -> None:
        logging.getLogger("shop").warning("indexing %s", names)

    handles = app.enqueue_many(index.using(tags=[tag]).message(tag) for tag in tags)
    with app, app.worker():
        until(lambda: all(handle.state().terminal for handle in handles))
        assert any(handle.log() for handle in handles) is is_stored
