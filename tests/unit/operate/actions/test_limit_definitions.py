"""Waiting work follows the current code, and an operator's value stays (model.md §10, promise 5)."""

import re
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from taskmq import App, ConfigError, InvalidArgument, Limit, Retry, TaskState
from taskmq._jobs.schedules.schedule_options import follow_handlers
from taskmq._operate.actions.limit_definitions import DeclaredLimits
from taskmq._stores.base import Claim
from taskmq._stores.common.limit_rules import stored_rules
from taskmq.cli.limit import command
from taskmq.schedules import interval_trigger, make_definition, put
from taskmq.testing import Sandbox
from tests.support.waiting import until

Deploy = Callable[..., App]


@pytest.fixture
def deploy(tmp_path: Path, request: pytest.FixtureRequest) -> Deploy:
    """Return a function that creates a version of an app with the handler ``call``."""

    def create(limit: Limit | None = None, name: str = "call", limits: Any = None, **options: Any) -> App:
        app = App(f"sqlite:///{tmp_path}/tasks.db", limits=limits or {})
        app.task(name=name, **options, **({"limit": limit} if limit else {}))(lambda: None)
        request.addfinalizer(app.close)
        return app

    return create


def _start_worker(app: App) -> DeclaredLimits:
    declared_limits = DeclaredLimits(app.store, app.handlers, app.config._bounds)
    declared_limits.store()
    return declared_limits


def _slots(app: App, copy: Limit) -> int | None:
    return stored_rules(app.store).current(copy).n


def test_backlog_follows_the_limit_of_the_worker_that_started_last(deploy: Deploy) -> None:
    old, new = deploy(Limit("api", 1)), deploy(Limit("api", 5))
    old.enqueue_many(old.handlers["call"].message() for _ in range(9))
    assert len(old.store.claim(Claim(queues=["default"], limit=9, worker="w")).deliveries) == 1
    _start_worker(new)
    assert len(new.store.claim(Claim(queues=["default"], limit=9, worker="w")).deliveries) == 4
    assert _slots(new, Limit("api", 2)) == 2
    _start_worker(old)
    assert (_slots(old, Limit("api", 1)), _slots(old, Limit("api", 5))) == (1, 1)


def test_copy_that_another_handler_declares_is_not_replaced(deploy: Deploy) -> None:
    for app in (deploy(Limit("api", 1)), deploy(Limit("api", 1), name="other"), deploy(Limit("api", 5))):
        _start_worker(app)
    assert _slots(app, Limit("api", 1)) == 1


def test_operator_goes_before_the_app_until_a_reset(deploy: Deploy) -> None:
    app, copy = deploy(limits={"user:*": {"n": 2, "rate": "9/m"}, "user:7": Limit("user:7", 3)}), Limit("user:7", 1)
    _start_worker(app)
    assert (_slots(app, copy), _slots(app, Limit("user:8", 1)), _slots(app, Limit("api", 1))) == (3, 2, 1)
    app.limit("user:*").configure(n=8)
    _start_worker(deploy(limits={"user:7": {"n": 4}}))
    assert stored_rules(app.store).current(copy) == Limit("user:7", 8)
    assert app.limit("user:*").reset()
    assert not app.limit("user:*").reset()
    assert _slots(app, copy) == 4


def test_removed_setting_is_not_restored_by_old_workers_or_removed_by_other_apps(deploy: Deploy) -> None:
    app = deploy(limits={"api": {"n": 2}})
    old_worker = _start_worker(app)
    _start_worker(deploy(name="other"))
    assert _slots(app, Limit("api", 1)) == 2
    _start_worker(deploy())
    old_worker.store()
    assert _slots(app, Limit("api", 1)) == 1
    app.store.flush()
    old_worker.store()
    assert _slots(app, Limit("api", 1)) == 2


@pytest.mark.parametrize(
    "limits", [[], {"k": 2}, {"k": {"slots": 2}}, {"k": {}}, {"k": {"n": 0}}, {"k": Limit("j", 1)}]
)
def test_invalid_setting_is_rejected(limits: Any) -> None:
    with pytest.raises(ConfigError, match="limit"):
        App("memory://", limits=limits)


def test_lowered_budget_is_explained_and_loses_no_task(caplog: pytest.LogCaptureFixture) -> None:
    app = App("memory://")
    call = app.task(name="call", limit=Limit("llm", budget="100/m", cost=60))(lambda: None)
    with Sandbox(app) as sandbox:
        _, handle = app.enqueue_many(call.message() for _ in range(2))
        sandbox.run("1s")
        app.limit("llm").configure(budget="50/m")
        app.limit("lmm").configure(n=1)
        assert "costs 60, which is above the whole budget" in caplog.text
        assert "no task uses the limit key lmm" in caplog.text
        with pytest.raises(InvalidArgument, match="needs n"):
            app.limit("llm").configure()
        sandbox.run("5m")
        assert "its cost of 60 is above the whole budget" in app.why(handle.id)
        assert any("cost more than its budget" in finding.text for finding in app.doctor())
        app.limit("llm").reset()
        sandbox.run("31s")
        assert (handle.state(), handle.info().attempt) == (TaskState.SUCCEEDED, 1)


def test_commands_set_list_and_reset_numbers(deploy: Deploy) -> None:
    url = deploy().config.url

    def run(*arguments: str) -> str:
        return CliRunner().invoke(command, [*arguments, "--url", url]).output

    assert "no task uses the limit key api" in run("configure", "api", "--max-running", "3")
    run("configure", "api", "--rate", "5/s")
    assert "at most 3 running tasks; rate 5 in 1 s" in run("settings")
    assert '"set_by":"operator"' in run("settings", "--json").replace(" ", "")
    assert "follows the code again" in run("reset", "api")
    assert "api" not in run("settings")


@pytest.mark.simulated
@pytest.mark.parametrize("limit", [Limit("bank", 1), lambda account: Limit(account, 1)], ids=["constant", "function"])
@pytest.mark.parametrize("options", [{}, {"ordered_by": "order"}], ids=["parallel", "ordered"])
def test_handler_s_limit_holds_for_tasks_that_are_enqueued_by_name(limit: Any, options: Any) -> None:
    app, events = App("memory://"), list[int]()

    @app.task(name="pay", limit=limit, retry=Retry(max_attempts=1))
    def pay(account: str) -> None:
        events.append(1)
        time.sleep(0.05)
        events.append(-1)

    handles = app.enqueue_many(app.ref("pay", **options).message("bank") for _ in range(6))
    with app, app.worker(concurrency=6):
        until(lambda: all(handle.state() is TaskState.SUCCEEDED for handle in handles), "the tasks did not succeed")
        assert {handle.info().limit for handle in handles} == {Limit("bank", 1)}
    assert events == [1, -1] * 6


def test_limit_that_was_removed_on_purpose_is_not_attached() -> None:
    app = App("memory://")
    call = app.task(name="call", limit=Limit("api", rate="1/h"))(lambda: None)
    assert call.using(limit=None).message().digest() == app.ref("call").message().digest()
    with Sandbox(app) as sandbox:
        handles = [task.enqueue() for task in (call, call.using(limit=None), app.ref("call"))]
        sandbox.run("1s")
        assert [handle.state().terminal for handle in handles] == [True, True, False]


def test_schedule_takes_the_options_that_it_was_not_given_from_the_current_code(deploy: Deploy) -> None:
    old, new = deploy(), deploy(Limit("api", 1), queue="sync", priority=2)
    message = old.handlers["call"].using(priority=7).message()
    old.schedule("nightly", message, every="1h")
    put(old.store, "earlier", make_definition(message, interval_trigger("1h"), {}))  # as version 1.1 stores it
    follow_handlers(new.store, new.handlers)
    followed = replace(message, id="", queue="sync", limit=Limit("api", 1))
    assert new.schedule("nightly").info().version.definition.task == followed
    (finding,) = [finding for finding in new.doctor() if "differs from its handler" in finding.text]
    assert "schedule earlier differs from its handler in queue, priority, limit" in finding.text
    new.schedule("earlier", message, every="1h")
    assert not [finding for finding in new.doctor() if "differs from its handler" in finding.text]


def _app_with_function(limit_of: Callable[..., Limit | None]) -> tuple[App, Any]:
    app = App("memory://")

    @app.task(name="call", limit=limit_of)
    def call(customer: str, text: str = "") -> None: ...

    return app, call


def test_keyed_workflow_is_a_duplicate_after_its_limit_function_was_rewritten() -> None:
    old, old_call = _app_with_function(lambda: Limit("api", 1))
    new, new_call = _app_with_function(lambda: Limit("api", n=1))
    new._store = old.store
    assert old.start(old_call.step("a"), key="k").id == new.start(new_call.step("a"), key="k").id


def _fail() -> Limit:
    raise OSError("the database is down")


def test_handler_that_returns_a_step_takes_one_token() -> None:
    app = App("memory://")
    double = app.task(name="double")(lambda number: 2 * number)
    call = app.task(name="call", limit=Limit("api", rate="1/h"))(lambda: double.step(21))
    with Sandbox(app) as sandbox:
        first, second = call.enqueue(), call.enqueue()
        sandbox.run("1s")
        assert (first.result(0), second.state()) == (42, TaskState.QUEUED)


def test_limit_that_has_moved_from_the_handler_to_its_calls_still_holds(deploy: Deploy) -> None:
    limit = Limit("api", 1)
    old, new = deploy(limit), deploy()
    _start_worker(old)
    old.enqueue_many(old.handlers["call"].message() for _ in range(3))
    _start_worker(new)
    new.enqueue_many(new.handlers["call"].using(limit=limit).message() for _ in range(3))
    assert len(new.store.claim(Claim(queues=["default"], limit=9, worker="w")).deliveries) == 1


@pytest.mark.parametrize("options", [{}, {"ordered_by": "order"}], ids=["parallel", "ordered"])
def test_key_whose_tasks_cost_more_than_its_budget_is_listed(deploy: Deploy, options: Any) -> None:
    app = deploy(Limit("llm", budget="100/m", cost=60), **options)
    app.handlers["call"].enqueue()
    app.limit("llm").configure(budget="50/m")
    for key in ("a", "z"):
        app.limit(key).pause()
    for _ in range(2):
        assert not app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    assert [(info.key, info.parked) for info in app.limits()] == [("a", 0), ("llm", 1), ("z", 0)]
    assert [[info.key for info in app.limits(after=after, limit=1)] for after in (None, "a", "llm")] == [
        ["a"],
        ["llm"],
        ["z"],
    ]
    assert app.limit("llm").info().parked == 1
    assert re.search("llm.*costs above budget", CliRunner().invoke(command, ["list", "--url", app.config.url]).output)
