"""A notebook cell that defines handlers, schedules or hooks can run again. In a module, that remains an error."""

import sys
from collections.abc import Callable
from typing import Any

import pytest

from taskmq import App
from taskmq.errors import ConfigError

RunCell = Callable[[str], dict[str, Any]]


@pytest.fixture(params=["<stdin>", "/tmp/ipykernel_1/2.py"])
def run_cell(app: App, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> RunCell:
    names: dict[str, Any] = {"__name__": "__main__", "app": app, "seen": []}
    if "ipykernel" in request.param:
        monkeypatch.setattr(sys, "ps1", "In : ", raising=False)

    def run(source: str) -> dict[str, Any]:
        exec(compile(source, request.param, "exec"), names)
        return names

    return run


def test_running_worker_uses_the_redefined_handler(app: App, run_cell: RunCell) -> None:
    first = run_cell("@app.task(name='add', aliases=['old'])\ndef add(a: int) -> int: return a + 1")["add"]
    with app.worker():
        assert first.enqueue(1).result(timeout=30) == 2
        second = run_cell("@app.task(name='add')\nasync def add(a: int, b: int = 2) -> int: return a + b")["add"]
        assert second.enqueue(1, b=5).result(timeout=30) == 6
        assert first.enqueue(1).result(timeout=30) == 3
    assert dict(app.handlers) == {"add": second}


@pytest.mark.parametrize(
    "decorators",
    [
        "@app.every('1h')",
        "@app.every('1h')\n@app.task",
        "@app.task\n@app.every('1h')",
        "@app.task(name='other')\n@app.every('1h', name='hourly')",
    ],
)
def test_redefined_handler_replaces_its_schedule(app: App, run_cell: RunCell, decorators: str) -> None:
    run_cell(f"{decorators}\ndef report() -> None: ...")
    names = set(app.handlers)
    ((name, before),) = app.declared.items()
    report = run_cell(f"{decorators.replace('1h', '2h')}\ndef report() -> None: ...")["report"]
    assert list(app.declared) == [name]
    assert app.declared[name]().digest() != before().digest()
    assert set(app.handlers.values()) == {report}
    assert set(app.handlers) == names


def test_schedule_is_removed_with_its_decorator(app: App, run_cell: RunCell) -> None:
    run_cell("@app.every('1h')\ndef report() -> None: ...")
    run_cell("@app.task\ndef report() -> None: ...")
    assert not app.declared


def test_redefined_hook_runs_once_in_its_position(app: App, run_cell: RunCell) -> None:
    for name, value in (("one", 1), ("two", 2), ("one", 3)):
        seen = run_cell(f"@app.on('worker_start')\ndef {name}(worker): seen.append({value})")["seen"]
    app.hooks.fire("worker_start", None)
    assert seen == [3, 2]


def test_different_function_cannot_take_a_name(run_cell: RunCell) -> None:
    run_cell("@app.task(name='send')\ndef one() -> None: ...")
    with pytest.raises(ConfigError, match="two handlers are named 'send'"):
        run_cell("@app.task(name='send')\ndef two() -> None: ...")


def test_script_cannot_define_a_handler_twice(app: App) -> None:
    script = compile(2 * "@app.task(name='send')\ndef send() -> None: ...\n", "shop.py", "exec")
    with pytest.raises(ConfigError, match="two handlers are named 'send'"):
        exec(script, {"__name__": "__main__", "app": app})
