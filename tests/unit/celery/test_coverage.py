"""No setting, task option or signal of the installed Celery is ignored silently."""

import inspect
import sys
import types

import pytest
from celery import Task, signals
from celery.app.defaults import DEFAULTS
from celery.utils.dispatch import Signal

from taskmq.celery import coverage
from taskmq.celery.worker import load

TASK_OPTIONS = {
    **dict.fromkeys(("name", "typing", "max_retries", "default_retry_delay", "rate_limit", "ignore_result"), "applied"),
    **dict.fromkeys(
        ("trail", "store_errors_even_if_ignored", "serializer", "time_limit", "soft_time_limit"), "applied"
    ),
    **dict.fromkeys(
        ("track_started", "acks_late", "acks_on_failure_or_timeout", "acks_on_timeout", "throws"), "applied"
    ),
    **dict.fromkeys(("reject_on_worker_lost", "retry_on_worker_lost", "expires", "priority"), "applied"),
    **dict.fromkeys(("resultrepr_maxsize", "store_eager_result"), "applied"),
    **dict.fromkeys(
        ("send_events", "acks_on_failure", "abstract", "request_stack", "from_config", "app"), "irrelevant"
    ),
    **dict.fromkeys(("Request", "Strategy"), "reported"),
}
SENT_SIGNALS = frozenset(
    {
        *("before_task_publish", "after_task_publish", "task_sent", "task_received", "task_prerun", "task_postrun"),
        *("task_success", "task_retry", "task_failure", "task_internal_error", "task_revoked", "import_modules"),
        *("celeryd_init", "celeryd_after_setup", "worker_init", "worker_before_create_process", "worker_process_init"),
        *("worker_process_shutdown", "worker_ready", "worker_shutting_down", "worker_shutdown", "heartbeat_sent"),
        *("setup_logging", "after_setup_logger", "after_setup_task_logger"),
    }
)


def reported_texts(app):
    return " ".join(f"{finding.text}: {finding.fix}" for finding in load(app).doctor())


def test_every_setting_has_a_treatment():
    assert [name for name in DEFAULTS if coverage.treatment_of_setting(name) is None] == []


def test_every_task_option_has_a_treatment():
    attributes = {name: value for name, value in vars(Task).items() if not name.startswith("_")}
    options = {
        name
        for name, value in attributes.items()
        if not (inspect.isroutine(value) or inspect.isclass(value) or isinstance(value, property))
    }
    assert (options | {name for name, _ in Task.from_config}) - TASK_OPTIONS.keys() == set()


def test_every_signal_is_sent_or_reported():
    names = {name for name, value in vars(signals).items() if isinstance(value, Signal)}
    assert names - SENT_SIGNALS - coverage.UNSENT_SIGNALS.keys() == set()


@pytest.mark.parametrize("name", sorted(coverage.REPORTED_SETTINGS.keys() & DEFAULTS.keys()))
def test_doctor_reports_a_setting_without_effect(app, name):
    app.conf[name] = "redis://old-broker" if name == "broker_read_url" else 7
    app.conf.broker_write_url = "taskmq://"
    assert f"{name} has no effect" in " ".join(finding.text for finding in load(app)._extensions[0].findings())


@pytest.mark.parametrize("name", sorted(coverage.UNSENT_SIGNALS))
def test_doctor_reports_a_receiver_of_an_unsent_signal(app, name):
    def receiver(**_):
        pass

    getattr(signals, name).connect(receiver)
    try:
        assert f"the signal {name} is not sent" in reported_texts(app)
    finally:
        getattr(signals, name).disconnect(receiver)


@pytest.mark.parametrize(
    ("module", "setting"), [("celery_singleton", "singleton_backend_url"), ("redbeat", "redbeat_redis_url")]
)
def test_doctor_reports_a_library_that_falls_back_to_the_broker(app, monkeypatch, module, setting):
    monkeypatch.setitem(sys.modules, module, types.ModuleType(module))
    assert f"set {setting}" in reported_texts(app)
    app.conf[setting] = "redis://locks"
    assert setting not in reported_texts(app)


@pytest.mark.parametrize("name", [*coverage.REPORTED_TRANSPORT_OPTIONS, "region"])
def test_doctor_reports_a_transport_option_without_effect(app, name):
    app.conf.broker_transport_options = {name: "priority", "visibility_timeout": 60}
    texts = reported_texts(app)
    assert f"{name} in broker_transport_options has no effect" in texts
    assert "visibility_timeout" not in texts
