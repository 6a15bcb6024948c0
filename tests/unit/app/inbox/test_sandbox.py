"""A sandbox converts the rows of the real table only if its test asks for that."""

import asyncio

import pytest

from taskmq import App, InvalidArgument
from taskmq._app.inbox.table import InboxTable
from taskmq.testing import Sandbox


def test_rows_become_tasks_of_the_sandbox(app, sender):
    numbers = []
    save = app.task(name="save", ordered_by="doc")(lambda number: numbers.append(number))
    app.task(name="later")(lambda: sender.insert("save", [2]))
    with Sandbox(app, inbox=True) as tasks:
        sender.insert("save", [1])
        tasks.assert_enqueued(save, 1)
        app.handlers["later"].using(delay="1h").enqueue()
        sender.insert_many([("save", [], "bolt"), ("save", [3], "bolt")])
        assert tasks.run("2h") == 3
        sender.insert("save", [4])
        assert asyncio.run(tasks.arun()) == 1
    assert (numbers, [error is None for error in sender.errors()]) == ([1, 2, 4], [False, True])
    assert list(app.tasks()) == []


@pytest.mark.parametrize("layout", ["sqlite", "postgresql"])
def test_worker_in_a_sandbox_converts_rows(app, sender):
    save = app.task(name="save")(lambda: None)
    with Sandbox(app, inbox=True) as tasks, app.worker() as worker:
        sender.insert("save")
        assert worker.drain(60)
        tasks.assert_enqueued(save)


@pytest.mark.parametrize("layout", ["sqlite"])
def test_empty_inbox_is_read_only_after_a_task_has_run(app, monkeypatch):
    polls, has_pending_rows = [], InboxTable.has_pending_rows
    monkeypatch.setattr(InboxTable, "has_pending_rows", lambda table: polls.append(1) or has_pending_rows(table))
    app.every("1h")(app.task(name="tick")(lambda: None))
    with Sandbox(app, inbox=True) as tasks:
        assert tasks.run("1d") + 1 == len(polls)


def test_unusable_inbox_counts_as_empty(tmp_path, caplog):
    with App(f"sqlite:///{tmp_path}/shop.db", inbox="shop_inbox") as app, Sandbox(app, inbox=True) as tasks:
        app.task(name="save")(lambda: None).using(partition="acme").enqueue()
        assert (tasks.run(), tasks.run(), app.customer("acme").erase().tasks) == (1, 0, 1)
    assert caplog.text.count("the sandbox converts no rows") == 1
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("layout", ["sqlite"])
def test_plain_sandbox_leaves_the_real_rows_alone(app, sender):
    numbers = []
    save = app.task(name="save", partition="acme", ordered_by="doc")(lambda number: numbers.append(number))
    sender.insert("save", [1], "acme")
    with Sandbox(app) as tasks:
        save.enqueue(2)
        tasks.run()
        with app.worker() as worker:
            assert worker.drain(60)
        app.customer("acme").erase()
        assert (numbers, sender.errors()) == ([2], [None])
        with Sandbox(app, inbox=True) as inner_tasks:
            inner_tasks.run()
        sender.insert("save", [3], "acme")
        tasks.run()
    assert (numbers, sender.errors()) == ([2, 1], [None])
    save.enqueue(4)
    assert sender.errors() == []


def test_sandbox_rejects_an_inbox_that_the_app_lacks():
    with pytest.raises(InvalidArgument, match="inbox"):
        Sandbox(App(), inbox=True)
