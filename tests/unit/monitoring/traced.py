"""An app whose spans go to the receiver of the tests; children of the pool ``processes`` import it as well."""

import os
from threading import Event

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor

from taskmq import App, Retry
from taskmq.trace import instrument

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(endpoint=os.environ["TRACED_RECEIVER"])))
app = App(url=os.environ["TRACED_URL"])
instrument(app, tracer_provider=provider)


@app.task(retry=Retry(max_attempts=1))
def work(fails: bool) -> None:
    if fails:
        raise ValueError("no")


@app.task
async def awaits() -> None:
    pass


@app.task(timeout=0.1, retry=Retry(max_attempts=1))
def hangs() -> None:
    Event().wait()
