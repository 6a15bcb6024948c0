"""Traces, as a collector receives them."""

import importlib
import logging
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from opentelemetry import baggage, context
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from taskmq import App, IdempotencyConflict, PayloadTooLarge, RetryLater
from taskmq.testing import Sandbox
from taskmq.trace import instrument

NAME = "tests.unit.monitoring.traced"


@pytest.fixture
def spans() -> Iterator[tuple[list[Any], str]]:
    """All spans that reach an OTLP receiver, and its address."""
    received_spans: list[Any] = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            request = ExportTraceServiceRequest.FromString(self.rfile.read(int(self.headers["content-length"])))
            received_spans.extend(
                span for resource in request.resource_spans for scope in resource.scope_spans for span in scope.spans
            )
            self.send_response(200)
            self.send_header("content-length", "0")
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Receiver) as server:
        Thread(target=server.serve_forever, daemon=True).start()
        yield received_spans, f"http://127.0.0.1:{server.server_port}/v1/traces"
        server.shutdown()


def traced(monkeypatch: pytest.MonkeyPatch, receiver: str, folder: Path) -> Any:
    monkeypatch.setenv("TRACED_RECEIVER", receiver)
    monkeypatch.setenv("TRACED_URL", f"sqlite:///{folder / 'traced.db'}")
    sys.modules.pop(NAME, None)
    return importlib.import_module(NAME)


def attributes(span: Any) -> dict[str, Any]:
    return {
        span_attribute.key: getattr(span_attribute.value, span_attribute.value.WhichOneof("value"))
        for span_attribute in span.attributes
    }


@pytest.mark.parametrize("pool", ["threads", "solo", "asyncio", "processes"])
def test_a_trace_goes_from_enqueue_to_run(
    spans: tuple[list[Any], str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, pool: str
) -> None:
    """In each pool an attempt is a child of its enqueue and links to it, and a failure is an error."""
    received_spans, receiver = spans
    module = traced(monkeypatch, receiver, tmp_path)
    with module.app:
        tasks = [module.work.using(partition="acme", ordered_by="7").enqueue(True), module.awaits.enqueue()]
        with module.app.worker(pool=pool, concurrency=1, import_as=f"{NAME}:app") as worker:
            assert worker.drain(60)
    names = {span.name: span for span in received_spans}
    assert sorted(span.name for span in received_spans) == [
        *["enqueue default"] * 2,
        f"run {NAME}.awaits",
        f"run {NAME}.work",
    ]
    run = names[f"run {NAME}.work"]
    enqueue = next(span for span in received_spans if span.span_id == run.parent_span_id)
    assert (enqueue.name, enqueue.trace_id) == ("enqueue default", run.trace_id)
    assert [link.span_id for link in run.links] == [enqueue.span_id]
    assert run.status.code == 2
    assert attributes(run) == {
        "messaging.system": "taskmq",
        "messaging.operation.name": "run",
        "messaging.operation.type": "process",
        "messaging.destination.name": "default",
        "messaging.message.id": tasks[0].id,
        "taskmq.attempt": 1,
        "taskmq.priority": 0,
        "taskmq.customer": "acme",
        "messaging.destination.partition.id": "!7",
        "error.type": "ValueError",
    }


def test_trace_does_not_affect_idempotency(
    spans: tuple[list[Any], str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    module = traced(monkeypatch, spans[1], tmp_path)
    with module.app:
        first, second = (module.work.using(key="k").enqueue(False) for _ in range(2))
        assert (first.id, second.duplicate) == (second.id, True)
        assert "traceparent" in module.app.get(first.id).headers


def test_log_records_name_the_span(
    spans: tuple[list[Any], str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    module = traced(monkeypatch, spans[1], tmp_path)

    @module.app.task
    def says() -> None:
        logging.getLogger("shop").warning("here")

    with module.app:
        says.enqueue()
        with module.app.worker(pool="solo") as worker:
            assert worker.drain(30)
    record = next(record for record in caplog.records if record.name == "shop")
    run = next(span for span in spans[0] if span.name.startswith("run"))
    assert (record.trace_id, record.span_id) == (run.trace_id.hex(), run.span_id.hex())  # type: ignore[attr-defined]


def test_carrier_headers_propagate_to_tasks() -> None:
    app = App("memory://")
    app.carry(lambda messages: nullcontext({"user": "kim"}))

    @app.task
    def work(value: object = None) -> None:
        pass

    with app:
        plain = work.enqueue()
        own = work.using(headers={"user": "lee"}).enqueue()
        with pytest.raises(PayloadTooLarge, match=r"the headers of app\.carry \(user\) do not fit"):
            work.using(headers={"x": "y" * 4090}).enqueue()
        app.start(work.step(work.step()))
        users = {task.id: task.headers.get("user") for task in app.tasks()}
    assert [users.pop(task.id) for task in (plain, own)] == ["kim", "lee"]
    assert list(users.values()) == ["kim"] * 3


def test_baggage_reaches_retries_and_a_failed_enqueue_has_an_error_type() -> None:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    app, seen = App("memory://"), []
    instrument(app, tracer_provider=provider)

    @app.task(key="one")
    def work(number: int) -> None:
        seen.append(baggage.get_baggage("tenant"))
        if len(seen) == 1:
            raise RetryLater(0)

    with Sandbox(app) as tasks:
        token = context.attach(baggage.set_baggage("tenant", "acme"))
        work.enqueue(1)
        context.detach(token)
        with pytest.raises(IdempotencyConflict):
            work.enqueue(2)
        tasks.run()
    assert seen == ["acme", "acme"]
    assert (exporter.get_finished_spans()[1].attributes or {})["error.type"] == "IdempotencyConflict"


def test_attempt_killed_at_its_timeout_has_a_span(
    spans: tuple[list[Any], str], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    received_spans, receiver = spans
    module = traced(monkeypatch, receiver, tmp_path)
    with module.app:
        module.hangs.enqueue()
        with module.app.worker(pool="processes", concurrency=1, import_as=f"{NAME}:app") as worker:
            assert worker.drain(60)
    (span,) = [span for span in received_spans if span.name == f"run {NAME}.hangs"]
    assert attributes(span)["error.type"] == "TimeoutError"
    assert span.end_time_unix_nano - span.start_time_unix_nano >= 0.1e9


def test_carried_headers_that_do_not_fit_lose_only_the_baggage() -> None:
    with App("memory://") as app:
        app.carry(lambda messages: nullcontext({"tenant": "acme", "traceparent": "00", "baggage": "b" * 3000}))
        assert "baggage" in app.ref("send").enqueue().info().headers
        task = app.ref("send").using(headers={"own": "o" * 2000}).enqueue().info()
        assert task.headers == {"own": "o" * 2000, "tenant": "acme", "traceparent": "00"}


def test_carried_headers_that_do_not_fit_without_baggage_are_rejected() -> None:
    with App("memory://") as app:
        send = app.task(name="send")(lambda: None)
        app.carry(lambda messages: nullcontext({"user": "k" * 5000, "baggage": "b"}))
        for call in (send.enqueue, lambda: app.start(send.step())):
            with pytest.raises(PayloadTooLarge, match=r"app.carry \(user\) do not fit.*5,004 bytes"):
                call()
        assert list(app.tasks()) == []
