"""Every route by which a task is sent, with every option, from the call or from the handler, on a real worker."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest
from celery import Celery, _state
from click.testing import CliRunner

from taskmq import App, Limit, Retry, TaskInfo, current
from taskmq.celery.worker import load
from taskmq.cli.main import cli
from tests.support.waiting import until
from tests.unit.server.kit import Running, running

OPTIONS = ("attempts", "limit", "timeout", "customer", "order", "priority")
DECLARED: dict[str, dict[str, Any]] = {
    "attempts": {"retry": Retry(max_attempts=2, base=0)},
    "limit": {"limit": Limit("handler", 1)},
    "timeout": {"timeout": 0.02},
    "customer": {"partition": "handler"},
    "order": {"ordered_by": "handler"},
    "priority": {"priority": 2},
}
"""The options of each handler, which is named after the option that it tests."""
PASSED: dict[str, dict[str, Any]] = {
    "attempts": {"retry": Retry(max_attempts=3, base=0)},
    "limit": {"limit": Limit("call", 1)},
    "timeout": {"timeout": 0.03},
    "customer": {"partition": "call"},
    "order": {"ordered_by": "call"},
    "priority": {"priority": 7},
}
OBSERVED = {
    "attempts": {2: "handler", 3: "call"},
    "limit": {"handler": "handler", "call": "call"},
    "timeout": {"0.02": "handler", "0.03": "call"},
    "customer": {"handler": "handler", "call": "call"},
    "order": {"!handler": "handler", "!call": "call"},
    "priority": {2: "handler", 7: "call"},
}
"""The source of each value that a finished task can show."""
ONCE = {"retry": Retry(max_attempts=1)}


class Rejected(Exception):
    """The route has rejected an option at the call, or has no syntax for it."""


def handler_for(option: str) -> Callable[[], None]:
    def handler() -> None:
        if option == "attempts":
            raise ConnectionError
        while option == "timeout" and not current().cancelled:
            time.sleep(0.01)

    handler.__name__ = handler.__qualname__ = option
    return handler


def source_of(option: str, task: TaskInfo) -> str:
    if task.reason == "missing_options":
        return "failed"
    values: dict[str, Any] = {
        "attempts": task.attempt,
        "limit": task.limit and task.limit.key,
        "timeout": next((seconds for seconds in OBSERVED["timeout"] if f"{seconds} s" in (task.error or "")), None),
        "customer": task.partition,
        "order": task.partition,
        "priority": task.priority,
    }
    return OBSERVED[option].get(values[option], "missing")  # type: ignore[attr-defined,no-any-return]


def app_with_handlers(url: str, **settings: Any) -> App:
    app = App(url, **settings)
    for option, declared in DECLARED.items():
        app.task(**{**ONCE, **declared, "name": option, "queue": "initial"})(handler_for(option))
    return app


Send = Callable[[str, bool], object]
"""Sends a task to the handler of an option. If the second argument is true, the call passes that option too."""


@dataclass
class Setting:
    """The parts from which a route is built."""

    url: str
    stack: ExitStack
    request: pytest.FixtureRequest
    monkeypatch: pytest.MonkeyPatch

    def app(self) -> App:
        return self.stack.enter_context(app_with_handlers(self.url))

    def served_app(self) -> tuple[App, Running]:
        tenant = self.request.getfixturevalue("server").tenant(self.request.node.callspec.id)
        self.stack.callback(tenant.http.close)
        return self.stack.enter_context(app_with_handlers(tenant.url, credentials=tenant.credentials())), tenant


def bound(app: App, option: str, is_passed: bool, *, has_code: bool = True) -> Any:
    task = app.handlers[option] if has_code else app.ref(option, queue="initial")
    return task.using(**PASSED[option] if is_passed else {})


def enqueue(setting: Setting, *, has_code: bool = True, is_served: bool = False) -> tuple[App, Send]:
    app = setting.served_app()[0] if is_served else setting.app()
    return app, lambda option, is_passed: bound(app, option, is_passed, has_code=has_code).enqueue()


def schedule(setting: Setting) -> tuple[App, Send]:
    app = setting.app()
    return app, lambda *call: app.schedule(call[0], bound(app, *call).message(), at=datetime.now(UTC))


def step(setting: Setting) -> tuple[App, Send]:
    app = setting.app()
    return app, lambda *call: app.start(bound(app, *call).step())


def child(setting: Setting) -> tuple[App, Send]:
    app = setting.app()

    @app.task(name="parent", queue="initial")
    def parent(option: str, is_passed: bool) -> None:
        current().spawn("child", bound(app, option, is_passed).message())

    return app, parent.enqueue


def command(setting: Setting, *, has_code: bool) -> tuple[App, Send]:
    flags = {"customer": ["--partition", "call"], "order": ["--partition", "!call"], "priority": ["--priority", "7"]}

    def send(option: str, is_passed: bool) -> None:
        with app_with_handlers(setting.url) as app:
            setting.monkeypatch.setattr(sys.modules[__name__], "command_app", app, raising=False)
            target = ["--app", f"{__name__}:command_app"] if has_code else ["--url", setting.url, "--queue", "initial"]
            passed = flags.get(option, [f"--{option}", "3"]) if is_passed else []
            if CliRunner().invoke(cli, ["enqueue", option, *target, *passed]).exit_code:
                raise Rejected

    return setting.app(), send


def http(setting: Setting, path: str, body_for: Callable[[dict[str, Any]], dict[str, Any]]) -> tuple[App, Send]:
    app, tenant = setting.served_app()
    fields: dict[str, dict[str, Any]] = {
        **PASSED,
        "attempts": {"max_attempts": 3},
        "limit": {"resource_key": "call", "resource_max_running": 1},
        "timeout": {"timeout_ms": 30},
    }

    def send(option: str, is_passed: bool) -> None:
        task = {"queue": "initial", "handler": option, **(fields[option] if is_passed else {})}
        response = tenant.http.post(path, json=body_for(task), headers={"Idempotency-Key": option})
        assert response.status_code == 201, response.text

    return app, send


def schedule_body(task: dict[str, Any]) -> dict[str, Any]:
    trigger = {"type": "once", "at": datetime.now(UTC).isoformat()}
    return {"name": task["handler"], "definition": {"task": task, "trigger": trigger}}


def django(setting: Setting) -> tuple[App, Send]:
    setting.request.getfixturevalue("site")
    from django import VERSION
    from django.conf import settings
    from django.tasks import task
    from django.test import override_settings

    from taskmq.django import get_app

    if VERSION[:2] == (6, 0):
        pytest.skip("the decorator of Django 6.0 rejects all options of taskmq")

    backend = {"BACKEND": "taskmq.django.TaskmqBackend", "OPTIONS": {"url": setting.url, "test_url": setting.url}}
    setting.stack.enter_context(override_settings(TASKS={**settings.TASKS, "routes": backend}))
    declared = {**DECLARED, "priority": {"priority": -50}}  # Django's priorities are from -100 to 100
    tasks = {name: task(backend="routes", **{**ONCE, **declared[name]})(handler_for(name)) for name in OPTIONS}

    def send(option: str, is_passed: bool) -> None:
        try:
            bound_task = tasks[option].using(**{**PASSED, "priority": {"priority": 50}}[option] if is_passed else {})
        except TypeError:
            raise Rejected from None
        bound_task.enqueue()

    return setting.stack.enter_context(get_app("routes")), send


def celery(setting: Setting) -> tuple[App, Send]:
    setting.monkeypatch.setenv("TASKMQ_URL", setting.url)
    setting.monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)
    setting.monkeypatch.setattr(_state, "_on_app_finalizers", set(_state._on_app_finalizers))
    celery_app = setting.stack.enter_context(Celery("routes", broker="taskmq://"))
    celery_app.conf.update(
        worker_pool="threads", taskmq_priorities="rabbitmq", task_routes={"priority": {"priority": 2}}
    )
    retries = {"autoretry_for": (ConnectionError,), "max_retries": 1, "default_retry_delay": 0}
    declared = {**DECLARED, "attempts": retries, "timeout": {"time_limit": 0.02}, "priority": {}}
    tasks = {name: celery_app.task(name=name, **declared[name])(handler_for(name)) for name in OPTIONS}

    def send(option: str, is_passed: bool) -> None:
        if is_passed and option == "attempts":
            raise Rejected  # Celery has no such option
        tasks[option].apply_async(**{**PASSED, "timeout": {"time_limit": 0.03}}[option] if is_passed else {})

    return setting.stack.enter_context(load(celery_app)), send


ROUTES: dict[str, Callable[[Setting], tuple[App, Send]]] = {
    "enqueue": enqueue,
    "enqueue-through-server": lambda setting: enqueue(setting, is_served=True),
    "ref": lambda setting: enqueue(setting, has_code=False),
    "ref-through-server": lambda setting: enqueue(setting, has_code=False, is_served=True),
    "command": lambda setting: command(setting, has_code=True),
    "command-with-url": lambda setting: command(setting, has_code=False),
    "schedule": schedule,
    "step": step,
    "child": child,
    "http": lambda setting: http(setting, "/v1/tasks", dict),
    "http-schedule": lambda setting: http(setting, "/v1/schedules", schedule_body),
    "http-step": lambda setting: http(
        setting, "/v1/workflows", lambda task: {"steps": [{"name": "only", "task": task}], "value": "only"}
    ),
    "django": django,
    "celery": celery,
}
WITHOUT_CODE = ("ref", "ref-through-server", "command-with-url", "http", "http-schedule", "http-step")
"""The routes that cannot know a handler's customer, order and priority (enqueueing.md)."""
REJECTED = {
    "command": ("attempts", "limit", "timeout"),
    "command-with-url": ("attempts", "limit", "timeout"),
    "django": ("attempts", "limit", "timeout", "customer", "order"),
    "celery": ("attempts",),
}
"""The options that a call cannot pass."""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Running]:
    with running(tmp_path_factory.mktemp("server"), request_rate=1e6, request_burst=1_000_000) as started_server:
        yield started_server


@pytest.mark.parametrize("source", ["call", "handler"])
@pytest.mark.parametrize("route", ROUTES)
def test_option_is_applied_or_rejected(
    route: str,
    source: str,
    tmp_path: Path,
    request: pytest.FixtureRequest,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    results: dict[str, str] = {}
    with ExitStack() as stack:
        app, send = ROUTES[route](Setting(f"sqlite:///{tmp_path}/tasks.db", stack, request, monkeypatch))
        for option in OPTIONS:
            try:
                send(option, source == "call")
            except Rejected:
                results[option] = "rejected"

        def have_all_finished() -> bool:
            for task in app.tasks():
                if task.state.terminal and (option := task.handler.rpartition(".")[2]) in OPTIONS:
                    results[option] = source_of(option, task)
            return len(results) == len(OPTIONS)

        with app.worker():
            until(have_all_finished, timeout=60)

    expected = dict.fromkeys(OPTIONS, source)
    if source == "call":
        expected |= dict.fromkeys(REJECTED.get(route, ()), "rejected")
    elif route in WITHOUT_CODE:
        expected |= {"customer": "failed", "order": "failed", "priority": "missing"}
        assert "runs without the priority that" in caplog.text
    assert results == expected
