"""How dead tasks are reported to Sentry."""

import logging
from collections.abc import Iterator
from typing import Annotated, Any

import pytest
import sentry_sdk
from cryptography.fernet import Fernet
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport

from taskmq import App, Dead, Encrypted, Retry
from taskmq.sentry import instrument
from taskmq.testing import Sandbox


@pytest.fixture
def events() -> Iterator[list[dict[str, Any]]]:
    """What would go over the network."""
    captured_events: list[dict[str, Any]] = []

    class RecordingTransport(Transport):
        def capture_envelope(self, envelope: Any) -> None:
            captured_events.extend(event for item in envelope.items if (event := item.get_event()) is not None)

    # The automatic integrations would patch Django, Celery and the drivers for all later tests of this process.
    sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=RecordingTransport, auto_enabling_integrations=False)
    yield captured_events
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.mark.parametrize(("every", "count"), [(False, 1), (True, 2)])
def test_a_dead_task_is_one_event(events: list[dict[str, Any]], every: bool, count: int) -> None:
    with App("memory://") as app:
        instrument(app, every_attempt=every)

        @app.task(queue="mail", retry=Retry(max_attempts=2, base=0))
        def send() -> None:
            raise ValueError("no such address")

        task = send.enqueue()
        with app.worker(pool="solo") as worker:
            assert worker.drain(30)
    assert len(events) == count
    event = events[-1]
    assert event["exception"]["values"][0]["value"] == "no such address"
    assert event["tags"]["queue"] == "mail"
    assert event["contexts"]["task"] == {"id": task.id, "attempt": 2, "partition": None}


def test_dead_signal_is_reported_with_reason(events: list[dict[str, Any]]) -> None:
    with App("memory://") as app:
        instrument(app)

        @app.task
        def stop() -> None:
            raise Dead("the customer is gone")

        stop.enqueue()
        with app.worker(pool="solo") as worker:
            assert worker.drain(30)
    assert ["the customer is gone" in str(event) for event in events] == [True]


@pytest.mark.parametrize("pool", ["threads", "asyncio"])
def test_event_has_nothing_of_another_task(events: list[dict[str, Any]], pool: str) -> None:
    sentry_sdk.init(
        dsn="http://key@sentry.invalid/1",
        transport=sentry_sdk.get_client().transport,
        integrations=[LoggingIntegration(event_level=logging.ERROR)],
        auto_enabling_integrations=False,
    )
    with App("memory://") as app:
        instrument(app)

        def bill(customer: str, fail: bool) -> None:
            sentry_sdk.set_tag(customer, "yes")
            sentry_sdk.add_breadcrumb(message=f"billing {customer}")
            if fail:
                raise ValueError("no card")
            sentry_sdk.set_user({"id": customer})

        async def abill(customer: str, fail: bool) -> None:
            bill(customer, fail)

        handler = app.task(retry=Retry(max_attempts=1))(abill if pool == "asyncio" else bill)
        app.enqueue_many([handler.message("ada", False), handler.message("bob", True)])
        with app.worker(pool=pool, concurrency=1) as worker:
            assert worker.drain(30)
    (event,) = events
    assert "user" not in event
    assert event["tags"].keys() == {"bob", "queue", "handler"}
    # The SDK runs git to find the release, and version 2.0 records that as a breadcrumb.
    crumbs = [crumb for crumb in event["breadcrumbs"]["values"] if crumb.get("category") != "subprocess"]
    assert [crumb["message"] for crumb in crumbs] == ["billing bob"]


def test_storm_of_retries_is_one_early_event_without_encrypted_values(
    events: list[dict[str, Any]], caplog: pytest.LogCaptureFixture
) -> None:
    secret = Fernet.generate_key().decode()
    with App("memory://", encryption_keys=[Fernet.generate_key().decode()]) as app:
        instrument(app)

        @app.task
        def charge(card: Annotated[str, Encrypted]) -> None:
            raise KeyError("amount")

        with Sandbox(app) as sandbox:
            handles = app.enqueue_many(charge.message(secret) for _ in range(20))
            sandbox.run("10s", raise_errors=False)
            reports = [str(events), caplog.text, str(app.doctor()), app.why(handles[0].id)]
    assert len(events) == 1
    assert all("KeyError" in report and secret not in report for report in reports)
