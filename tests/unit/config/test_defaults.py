"""An app without settings behaves as the manual describes. The setting ``defaults`` changes nothing."""

import os
import subprocess
import sys

import pytest

from taskmq import App, ConfigError, Retry, RetryLater
from taskmq.testing import Sandbox

UPGRADE_STEP = 'follow "Apps without defaults" in the changelog of 2.0'


@pytest.mark.parametrize("settings", [{}, *({"defaults": version} for version in ("1.3", "1.4", "1.5", "1.6"))])
def test_task_outlasts_an_outage_and_passes_on_its_customer(settings):
    app, summaries, is_down = App("memory://", **settings), [], True

    @app.task
    def send_receipt() -> None:
        if is_down:
            raise ConnectionError("the mail server restarts")

    @app.task
    def summarize(text: str) -> None:
        summaries.append(text)

    @app.task(partition=lambda customer: customer)
    def import_all(customer: str) -> None:
        summarize.using(delay="10m").enqueue(customer)

    with app, Sandbox(app) as sandbox:
        receipt = send_receipt.enqueue()
        import_all.enqueue("acme")
        import_all.enqueue("bolt")
        sandbox.run("1m", raise_errors=False)
        is_down = False
        app.customer("acme").pause()
        sandbox.run("1h")
        assert (receipt.state(), summaries) == ("SUCCEEDED", ["bolt"])


def test_policy_keeps_the_defaults_that_it_does_not_name():
    app, is_down = App("memory://"), True

    @app.task(retry=Retry(never=(ValueError,)))
    def send_receipt() -> None:
        if is_down:
            raise ConnectionError("the mail server restarts")

    with app, Sandbox(app) as sandbox:
        receipt = send_receipt.enqueue()
        sandbox.run("1m", raise_errors=False)
        is_down = False
        sandbox.run("1h")
        assert (receipt.state(), receipt.info().max_attempts) == ("SUCCEEDED", 50)
    assert app.task(print, name="print").retry == Retry() == Retry(max_attempts=50, cap="30m")


@pytest.mark.parametrize("route", ["eager", "step", "apply"])
@pytest.mark.parametrize(
    ("settings", "options", "call", "attempts"),
    [
        ({}, {}, {}, 3),
        ({"retry": Retry()}, {}, {}, 3),
        ({}, {"retry": Retry(never=(ValueError,))}, {}, 3),
        ({"retry": Retry(max_attempts=5)}, {}, {}, 5),
        ({}, {"retry": Retry(max_attempts=50)}, {}, 50),
        ({}, {"retry": Retry(max_attempts=1)}, {}, 1),
        ({}, {}, {"retry": Retry(max_attempts=7)}, 7),
    ],
)
def test_task_in_its_caller_gets_three_attempts_unless_a_policy_names_them(route, settings, options, call, attempts):
    mails = []
    with App("memory://", eager=route != "apply", **settings) as app:

        @app.task(**options)
        def welcome(to: str) -> None:
            mails.append(to)
            raise KeyError("e_mail")

        if route == "apply":
            with pytest.raises(KeyError):
                welcome.using(**call).apply("ada")
        else:
            bound = welcome.using(**call)
            assert (bound.enqueue("ada") if route == "eager" else app.start(bound.step("ada"))).state() == "FAILED"
    assert len(mails) == attempts


def test_extra_attempt_adds_to_the_three_in_the_caller():
    calls = []
    with App("memory://", eager=True) as app:

        @app.task
        def poll() -> None:
            calls.append(1)
            raise RetryLater(1, extra_attempt=len(calls) == 1)

        assert (poll.enqueue().state(), len(calls)) == ("FAILED", 4)


@pytest.mark.parametrize("value", ["1.0", "1.1", "1.2", "2.0", 1.6])
def test_other_value_is_rejected_with_the_upgrade_step(value):
    with pytest.raises(ConfigError, match=f"defaults={value!r} .* {UPGRADE_STEP}"):
        App("memory://", defaults=value)


DJANGO = """
import django.conf
backend = {"BACKEND": "taskmq.django.TaskmqBackend", "OPTIONS": {"url": "memory://", "defaults": "1.2"}}
django.conf.settings.configure(TASKS={"default": backend})
import taskmq.django
taskmq.django.get_app()
"""
CELERY = "import celery, taskmq.celery; taskmq.celery.app_for(celery.Celery(broker='taskmq://'))"


@pytest.mark.parametrize(
    ("source", "arguments"),
    [
        pytest.param("variable", ["-c", "import taskmq; taskmq.App()"], id="variable"),
        pytest.param("file", ["-c", "import taskmq; taskmq.App()"], id="file"),
        pytest.param("code", ["-c", DJANGO], id="django"),
        pytest.param("variable", ["-c", CELERY], id="celery"),
        pytest.param("variable", ["-m", "taskmq", "status", "--url", "sqlite:///tasks.db"], id="command"),
        pytest.param("variable", ["-m", "taskmq", "server", "--database", "sqlite:///server.db"], id="server"),
    ],
)
def test_every_route_rejects_a_removed_value(source, arguments, tmp_path):
    if source == "file":
        (tmp_path / "pyproject.toml").write_text('[tool.taskmq]\ndefaults = "1.2"\n')
    environment = os.environ | ({"TASKMQ_DEFAULTS": "1.2"} if source == "variable" else {})
    environment.pop("DJANGO_SETTINGS_MODULE", None)
    options = {"cwd": tmp_path, "env": environment, "capture_output": True, "text": True, "timeout": 120}
    process = subprocess.run([sys.executable, *arguments], check=False, **options)
    assert process.returncode != 0
    assert UPGRADE_STEP in process.stderr
