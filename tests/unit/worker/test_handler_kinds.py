"""Every kind of handler and hook runs in every pool, awaited if necessary, in a separate context."""

import importlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from taskmq import TaskInfo, TaskState
from tests.support.signals import TIMEOUT

pytestmark = pytest.mark.simulated

POOLS = ["threads", "solo", "asyncio", "processes"]
TIMES = 4


class Ran:
    """What became of the tasks, and what their hooks have said."""

    def __init__(self, tasks: dict[str, list[TaskInfo]], reports: list[list[str]]) -> None:
        self.tasks = tasks
        self.said = reports


@pytest.fixture(scope="module", params=POOLS)
def ran(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Ran]:
    """Every handler of ``handler_kinds.py`` was run a few times in one pool."""
    folder: Path = tmp_path_factory.mktemp("kinds")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("KINDS_URL", f"sqlite:///{folder / 'q.db'}?synchronous=normal")
        patch.setenv("KINDS_SAID", str(folder / "said"))
        sys.modules.pop("tests.unit.worker.handler_kinds", None)
        kinds: Any = importlib.import_module("tests.unit.worker.handler_kinds")
        with kinds.app as app:
            handles = {
                name: [handler.enqueue(*([name] if name in kinds.KINDS else [])) for _ in range(TIMES)]
                for name, handler in app.handlers.items()
            }
            with app.worker(pool=request.param) as worker:
                assert worker.drain(3 * TIMEOUT)
            tasks = {name: [app.get(handle.id) for handle in several] for name, several in handles.items()}
        yield Ran(tasks, [line.split() for line in (folder / "said").read_text().splitlines()])


@pytest.mark.parametrize("kind", ["plain", "short", "waits", "decorated", "partial", "lambda", "object", "nested"])
def test_every_handler_kind_runs_in_isolated_context(ran: Ran, kind: str) -> None:
    """Values set by before_run reach the handler and after_run, and the handler's reach after_run. Nothing leaks."""
    for task in ran.tasks[kind]:
        assert (task.state, task.error) == (TaskState.SUCCEEDED, None)
        assert task.result == [task.id, task.id, "nothing"]
        assert ["after", task.id, task.id, task.id, kind] in ran.said


@pytest.mark.parametrize("handler", ["helper", "decorated_helper", "future", "own_loop"])
def test_a_cancelled_error_that_the_worker_did_not_cause_is_a_failure(ran: Ran, handler: str) -> None:
    for task in ran.tasks[handler]:
        assert (task.state, task.attempt) == (TaskState.RETRYING, 1)
        assert task.error == "CancelledError: something that the handler waited for was cancelled"


def test_a_policy_can_refuse_to_try_a_cancelled_error_again(ran: Ran) -> None:
    for task in ran.tasks["never"]:
        assert (task.state, task.reason) == (TaskState.FAILED, "failed")
        assert ["dead", task.id, task.id] in ran.said


def test_blocking_result_call_in_coroutine_raises(ran: Ran) -> None:
    for task in ran.tasks["careless"]:
        assert (task.error or "").startswith("TaskMQError: result() in a coroutine would stop the worker's event loop")
        assert (task.error or "").endswith("write await handle.aresult()")


@pytest.mark.parametrize("handler", ["endless", "decorated_endless"])
def test_returned_awaitable_is_cancelled_at_timeout(ran: Ran, handler: str) -> None:
    for task in ran.tasks[handler]:
        assert task.error == "TimeoutError: the attempt took longer than its timeout of 0.02 s"
