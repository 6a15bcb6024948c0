"""Send marked plaintext of generated types through every route, and search everything that leaves the process."""

from __future__ import annotations

import logging
import re
import sqlite3
from contextlib import closing, nullcontext, suppress
from dataclasses import make_dataclass
from random import Random
from typing import Annotated, NamedTuple, TypedDict
from uuid import uuid4

import msgspec
import pydantic
import pytest
import redis
import sentry_sdk
from click.testing import CliRunner
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.transport import Transport

from taskmq import App, Encrypted, EncryptionError, Limit, Retry, current, sentry, trace
from taskmq.cli.task import command
from tests.support.servers import redis_server
from tests.support.signals import TIMEOUT
from tests.support.sql_servers import postgres_server
from tests.support.waiting import until
from tests.unit.web.shop import opened

KEY, SECRET, CUSTOMER = "k" * 43 + "=", "marked-plaintext", "marked-customer"


class Declined(Exception):
    number: Annotated[str, Encrypted]


def in_class(random, annotation, value):
    """Return a class of a random kind with one field, and an instance of it."""
    kind = random.choice(
        [
            lambda: make_dataclass("Record", [("field", annotation)]),
            lambda: msgspec.defstruct("Record", [("field", annotation)], array_like=random.random() < 0.5),
            lambda: NamedTuple("Record", [("field", annotation)]),
            lambda: TypedDict("Record", {"field": annotation}),
        ]
    )()
    return kind, kind(field=value)


def in_collection(random, annotation, value):
    return random.choice(
        [
            (list[annotation], [value]),
            (dict[str, annotation], {"key": value}),
            (tuple[int, annotation], (1, value)),
            (annotation | None, value),
        ]
    )


def generate(random):
    """Return an annotation and a value, whose secret is inside a class."""
    annotation, value = Annotated[str, Encrypted], SECRET
    if random.random() < 0.2:
        annotation = pydantic.create_model("Model", field=(annotation, ...))
        return annotation, annotation(field=value)
    for wrap in (*random.choices([in_class, in_collection], k=random.randrange(3)), in_class, in_collection):
        annotation, value = wrap(random, annotation, value)
    return annotation, value


def define_routes(app, annotation, value):
    """Return functions that each send the value along one route, and return a task that should have it as result."""

    def annotate(function, kind=annotation):
        function.__annotations__ = dict.fromkeys([*function.__code__.co_varnames[:1], "return"], kind)
        return function

    options = {"partition": CUSTOMER, "retry": Retry(max_attempts=1)}

    @app.task(**options, limit=lambda item: Limit(CUSTOMER, n=5))
    @annotate
    def echo(item):
        logging.getLogger("shop").warning("working for %s", CUSTOMER)
        return item

    @app.task(**options)
    @annotate
    def fan_out(item):
        return echo.step(echo.step(item))

    def echo_all(items):
        return items

    batch = app.batch(size=2, wait=0)(annotate(echo_all, list[annotation]))

    def decline(item):
        error = Declined("declined")
        error.item, error.number = item, SECRET
        raise Declined("declined again") from error

    @app.task(**options)
    @annotate
    def long_task(item):
        task = current()
        task.checkpoint("function", echo.function, item)
        with suppress(Declined):
            task.checkpoint("failure", decline, item)
        task.advance("cursor", item)
        task.emit(item)
        assert SECRET in repr(task.receive("message"))
        assert SECRET in repr(task.receive("post", topic="topic"))
        assert SECRET in repr(task.cursor("cursor"))
        return task.result(task.spawn("child", fan_out.message(item)))

    @app.task(**options)
    @annotate
    def fail(item):
        raise ConnectionError("offline")

    @app.task(**options)
    def receive():
        current().receive("never")

    def converse(handle):
        handle.send("message", value)
        handle.post("topic", value)
        return handle

    def schedule():
        app.schedule("nightly", echo.message(value), every="1d")

    def send_only():
        converse(receive.enqueue())

    def report_failure():
        handle = fail.enqueue(value)
        until(lambda: handle.state().terminal)

    return [
        lambda: echo.using(key=CUSTOMER).enqueue(item=value),
        lambda: batch.using(partition=CUSTOMER).enqueue(value),
        lambda: app.start(fan_out.step(value), partition=CUSTOMER, tags=[CUSTOMER]),
        lambda: converse(long_task.enqueue(value)),
        *(schedule, send_only, report_failure),
    ]


def sqlite_store(folder):
    """Return a store's URL, and a function that returns all its data as text."""
    path = folder / "tasks.db"

    def dump():
        with closing(sqlite3.connect(path)) as connection:
            names = connection.execute("SELECT name FROM sqlite_master WHERE type='table'").fetchall()
            return repr([connection.execute(f"SELECT * FROM {name}").fetchall() for (name,) in names])

    return f"sqlite:///{path}?synchronous=off", dump


def postgresql_store(folder):
    server = postgres_server()
    schema = server.place(str(folder))

    def dump():
        names = server.execute(f"SELECT tablename FROM pg_tables WHERE schemaname='{schema}'")
        return repr([server.execute(f"SELECT * FROM {schema}.{name}") for (name,) in names])

    return server.url(schema), dump


def redis_store(folder):
    server, prefix = redis_server(), f"{uuid4().hex}:"
    commands = {
        b"string": ["GET"],
        b"hash": ["HGETALL"],
        b"list": ["LRANGE", 0, -1],
        b"set": ["SMEMBERS"],
        b"zset": ["ZRANGE", 0, -1],
        b"stream": ["XRANGE", "-", "+"],
        b"none": ["GET"],
    }

    def dump():
        with redis.Redis(unix_socket_path=server.socket) as client:
            readers = {key: commands[client.type(key)] for key in client.keys(f"{prefix}*")}
            return repr({key: client.execute_command(name, key, *args) for key, (name, *args) in readers.items()})

    return server.url(prefix), dump


@pytest.fixture
def reports():
    events = []

    class Recorder(Transport):
        def capture_envelope(self, envelope):
            events.extend(filter(None, [envelope.get_event()]))

    sentry_sdk.init(dsn="http://key@sentry.invalid/1", transport=Recorder, default_integrations=False)
    yield events
    sentry_sdk.get_client().close()
    sentry_sdk.get_global_scope().set_client(None)


@pytest.mark.parametrize("keys", [[KEY], []], ids=["with a key", "without keys"])
@pytest.mark.parametrize(
    ("create_store", "seed"), [*((sqlite_store, seed) for seed in range(4)), (redis_store, 4), (postgresql_store, 5)]
)
def test_no_route_leaks_plaintext_and_erasing_leaves_nothing(create_store, seed, keys, tmp_path, caplog, reports):
    caplog.set_level(logging.DEBUG, "taskmq")
    annotation, value = generate(Random(seed))
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    url, dump = create_store(tmp_path)
    app = App(url, encryption_keys=keys, task_log=True)
    sentry.instrument(app)
    trace.instrument(app, tracer_provider=provider)
    routes = define_routes(app, annotation, value)
    with app:
        with app.worker():
            for route in routes:
                with nullcontext() if keys else pytest.raises(EncryptionError):
                    handle = route()
                    assert handle is None or handle.result(TIMEOUT) == value
            until(lambda: reports or not keys)
        with opened(app) as visitor:
            pages = [visitor.get(page).body for page in ("/tasks", *(f"/tasks/{task.id}" for task in app.tasks()))]
        outputs = {
            "store": dump(),
            "files": repr([file.read_bytes() for file in tmp_path.iterdir()]),
            "logs": caplog.text,
            "pages": repr(pages),
            "traces": repr([span.to_json() for span in spans.get_finished_spans()]),
            "reports": repr(reports),
        }
        assert [name for name, output in outputs.items() if SECRET in output] == []

        assert CUSTOMER in dump()
        if keys:
            app.schedule("nightly").delete()
        arguments = ["delete", "--url", url, "--partition", CUSTOMER, "--cancel", "--yes"]
        assert CliRunner().invoke(command, arguments).exit_code == 0
        assert re.findall(f".{{0,80}}{CUSTOMER}.{{0,40}}", dump()) == []
