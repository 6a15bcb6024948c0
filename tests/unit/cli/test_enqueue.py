"""``taskmq enqueue`` of one task."""

from pathlib import Path

import pytest

from taskmq.state import TaskState
from tests.unit.cli.project import URL, Taskmq, tasks


def test_enqueue_prints_task_id(taskmq: Taskmq, shop: Path) -> None:
    ran = taskmq("enqueue", "shop.send", "--app", "shop:app", "--args", '["a@example.org"]', "--kwargs", '{"n": 2}')
    (task,) = tasks()
    assert (ran.code, ran.out, ran.err) == (0, f"{task.id}\n", "")
    assert (task.handler, task.queue, task.args, task.kwargs) == ("shop.send", "default", ["a@example.org"], {"n": 2})


def test_options_reach_the_task(taskmq: Taskmq, shop: Path) -> None:
    options = ("--queue", "other", "--priority", "7", "--partition", "!x", "--delay", "5m", "--key", "k")
    ran = taskmq("enqueue", "shop.note", "--app", "shop", "--args", '["t"]', *options)
    (task,) = tasks()
    assert ran.code == 0
    assert (task.queue, task.priority, task.partition, task.key) == ("other", 7, "!x", "k")
    assert task.state is TaskState.SCHEDULED


def test_the_handlers_options_are_the_default(taskmq: Taskmq, shop: Path) -> None:
    taskmq("enqueue", "shop.record", "--app", "shop", "--args", '["c", "opened"]')
    (task,) = tasks()
    assert (task.queue, task.priority) == ("cases", 2)


def test_a_key_enqueued_twice_is_one_task(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.note", "--app", "shop", "--args", '["t"]', "--key", "k")
    first, second = taskmq(*arguments), taskmq(*arguments)
    assert (second.code, second.out) == (0, first.out)
    assert "already in use" in second.err
    assert len(tasks()) == 1


def test_json_output_has_id_queue_and_duplicate(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.note", "--app", "shop", "--args", '["t"]', "--key", "k", "--json")
    (first,), (second,) = taskmq(*arguments).json, taskmq(*arguments).json
    assert first == {"id": second["id"], "queue": "default", "duplicate": False}
    assert second["duplicate"] is True


def test_url_without_app_accepts_any_handler_name(taskmq: Taskmq, project: Path) -> None:
    ran = taskmq("enqueue", "else.where", "--url", URL, "--args", "[1, null]", "--queue", "q")
    (task,) = tasks()
    assert ran.code == 0
    assert (task.handler, task.queue, task.args) == ("else.where", "q", [1, None])


def test_without_app_and_url_the_default_store_is_made(taskmq: Taskmq, project: Path) -> None:
    assert taskmq("enqueue", "h").code == 0
    assert taskmq("task", "list", "--json").json[0]["handler"] == "h"
    assert (project / "taskmq.db").exists()


@pytest.mark.parametrize(
    ("code", "arguments", "expected_error"),
    [
        (2, (), "Missing argument 'HANDLER'"),
        (2, ("shop.send", "--args", "[1"), "--args is not JSON"),
        (2, ("shop.send", "--args", '{"to": 1}'), "not an array"),
        (2, ("shop.send", "--kwargs", "[1]"), "not an object"),
        (2, ("shop.send",), "missing a required argument: 'to'"),
        (2, ("shop.send", "--args", "[1]"), "argument 'to: str'"),
        (2, ("shop.send", "--args", '["a"]', "--priority", "10"), "priority 10"),
        (2, ("shop.send", "--args", '["a"]', "--priority", "x"), "'x' is not a valid integer"),
        (2, ("shop.send", "--args", '["a"]', "--queue", "a b"), "queue 'a b'"),
        (2, ("shop.send", "--args", '["a"]', "--delay", "soon"), "delay 'soon'"),
        (2, ("shop.send", "--args", '["a"]', "--key-column", "k"), "--key-column requires --from"),
        (2, ("shop.send", "--args", '["a"]', "--url", URL), "--app and --url are mutually exclusive"),
        (3, ("shop.sent", "--args", '["a"]'), "did you mean shop.send?"),
        (3, ("xyz",), "it has shop.note, shop.record, shop.send"),
    ],
)
def test_invalid_argument_enqueues_nothing(
    taskmq: Taskmq, shop: Path, code: int, arguments: tuple[str, ...], expected_error: str
) -> None:
    ran = taskmq("enqueue", "--app", "shop", *arguments)
    assert (ran.code, ran.out) == (code, "")
    assert expected_error in ran.err
    assert ran.err.count("\n") == 1
    assert not tasks()


def test_key_conflict_exits_with_1(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.note", "--app", "shop", "--key", "k", "--args")
    taskmq(*arguments, '["one"]')
    ran = taskmq(*arguments, '["two"]')
    assert ran.code == 1
    assert "'k'" in ran.err
    assert [task.args for task in tasks()] == [["one"]]
