"""Backoff during an outage: growing pauses, one warning and one recovery message."""

import logging

import pytest

from taskmq._worker.core.backoff import Outage, SharedFailures, pause
from taskmq.errors import ConfigError, TransportUnavailable


def test_delay_doubles_up_to_maximum_with_jitter() -> None:
    """After n failures the pause is between half and all of first * 2**(n-1), and of the longest at most."""
    for failures, longest in [(1, 0.05), (2, 0.1), (5, 0.8), (7, 2.0), (10_000, 2.0)]:
        pauses = [pause(failures, 0.05, 2.0) for _ in range(200)]
        assert longest / 2 <= min(pauses) < max(pauses) <= longest


def test_permanent_error_logs_separate_warning(caplog: pytest.LogCaptureFixture) -> None:
    """A server that returns from an outage but rejects the password needs an operator, which is also logged once."""
    caplog.set_level(logging.WARNING, "taskmq.worker")
    outage = Outage("the store", 0.05, 2.0)
    for error in (
        TransportUnavailable("away"),
        ConfigError("refused"),
        TransportUnavailable("away"),
        ConfigError("refused"),
    ):
        outage.failed(error)
    assert [message.partition(";")[0] for message in caplog.messages] == [
        "the store fails (away)",
        "the store fails (refused)",
    ]


def test_shared_outage_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """A fault that two components describe differently is logged once, as are the next fault and the recovery."""
    caplog.set_level(logging.INFO, "taskmq.worker")
    shared_failures = SharedFailures()
    fetch, waiter = (Outage(activity, 0.05, 2.0, shared_failures) for activity in ("fetch", "waiter"))
    for reason in ("password", "right"):
        for _ in range(2):
            fetch.failed(ConfigError(f"{reason} of 1"))
            waiter.failed(ConfigError(f"{reason} of 2, too"))
    fetch.record_success()
    waiter.record_success()
    log_messages = [message.partition(";")[0] for message in caplog.messages]
    assert log_messages == [
        "fetch fails (password of 1)",
        "fetch fails (right of 1)",
        "waiter is available again after 8 failed attempts",
    ]


def test_caller_can_cap_delay() -> None:
    outage = Outage("the store", 1.0, 1.0)
    assert outage.failed(OSError(), at_most=0.1) == 0.1


def test_outage_and_recovery_are_each_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    """The first failure is a warning, the others are for debugging; the end says how many there were, once."""
    caplog.set_level(logging.DEBUG, "taskmq.worker")
    outage = Outage("the store", 0.05, 2.0)
    for _ in range(2):
        outage.record_success()
        outage.failed(OSError("gone"), "3 outcomes kept")
        outage.failed(OSError("gone"))
        outage.record_success()
        outage.record_success()
    levels = [record.levelno for record in caplog.records]
    assert levels == [logging.WARNING, logging.DEBUG, logging.INFO] * 2
    first, second, end = caplog.messages[:3]
    assert first.startswith("the store fails (gone); 3 outcomes kept, next try in 0.0")
    assert second.startswith("the store fails (gone); next try in 0.")
    assert end == "the store is available again after 2 failed attempts"


@pytest.mark.parametrize(
    "template", ["no schema (relation {} does not exist): migrate", "the user may not do this: denied for {}; grant it"]
)
def test_errors_differing_in_server_detail_are_logged_once(template: str) -> None:
    shared_failures = SharedFailures()
    assert [shared_failures.begins("fetch", ConfigError(template.format(name))) for name in ("queues", "locks")] == [
        True,
        False,
    ]
