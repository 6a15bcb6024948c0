"""Bad input and the error that it gets, one row for each case."""

import math
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime, timedelta, timezone
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest

from taskmq import (
    App,
    ConfigError,
    IdempotencyConflict,
    InvalidArgument,
    Limit,
    Partition,
    PayloadTooLarge,
    QueueConfig,
    Rate,
    Retry,
    TaskInfo,
    TaskMQError,
    TaskNotFound,
)
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._worker.core.failure import MAX_TRACEBACK
from taskmq.outcome import Ack

HUGE = 10**5000
"""More digits than Python turns into text."""
EAST = timezone(timedelta(hours=23, minutes=59))
LONGEST = 300
"""Characters of a message, whatever was given."""


@pytest.fixture(params=["memory", "sqlite"])
def app(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[App]:
    with App("memory://" if request.param == "memory" else f"sqlite:///{tmp_path}/q.db") as app:
        yield app


class Ugly:
    def __repr__(self) -> str:
        raise RuntimeError


def deep() -> list[Any]:
    value: list[Any] = []
    for _ in range(100_000):
        value = [value]
    return value


def endless() -> list[Any]:
    value: list[Any] = []
    value.append(value)
    return value


def typed(app: App) -> Any:
    @app.task(name="typed")
    def handler(to: str, n: int = 1) -> None: ...

    return handler


def using(**options: Any) -> Callable[[App], object]:
    return lambda app: app.ref("h").using(**options).enqueue()


def sent(*args: Any, **kwargs: Any) -> Callable[[App], object]:
    return lambda app: app.ref("h").enqueue(*args, **kwargs)


def typed_sent(*args: Any, **kwargs: Any) -> Callable[[App], object]:
    return lambda app: typed(app).enqueue(*args, **kwargs)


def conflict(app: App) -> None:
    for argument in (1, 2):
        app.ref("h", key="k").enqueue(argument)


def made(factory: Callable[..., object], **fields: Any) -> Callable[[App], object]:
    return lambda _: factory(**fields)


def opened(url: Any, **settings: Any) -> Callable[[App], object]:
    return lambda _: App(url, **settings).store


def twice_named(app: App) -> None:
    for _ in range(2):
        app.task(name="one")(lambda: None)


class Refused(NamedTuple):
    name: str
    call: Callable[[App], object]
    told: str
    error: type[TaskMQError] = InvalidArgument


REFUSED = [
    Refused("NaN", sent(math.nan), "nan is not a JSON number"),
    Refused("Infinity inside", sent({"a": [math.inf]}), "inf is not a JSON number"),
    Refused("nested without end", sent(deep()), "cannot be sent as JSON|nested too deeply"),
    Refused("a list in itself", sent(endless()), "cannot be sent as JSON"),
    Refused("more than 4,300 digits", sent(HUGE), "cannot be sent as JSON: Exceeds the limit"),
    Refused("more than 4,300 digits inside", sent([HUGE]), "cannot be sent as JSON: Exceeds the limit"),
    Refused("priority with too many digits", using(priority=HUGE), "priority <int> is not an integer from 0 to 9"),
    Refused("delay with too many digits", using(delay=HUGE), "delay <int> is not a duration"),
    Refused("weight with too many digits", made(QueueConfig, weight=HUGE), "queue weight <int> is not an integer"),
    Refused("rate with too many digits", made(QueueConfig, rate="9" * 5000 + "/s"), "is not of the form"),
    Refused("argument", sent("\ud800"), "surrogates not allowed"),
    Refused("name of an argument", sent(**{"\ud800": 1}), "is not valid Unicode"),
    Refused("key of an object", sent({"\ud800": 1}), "surrogates not allowed"),
    Refused("queue", using(queue="\ud800"), r"queue '\\ud800' is not 1 to 128"),
    Refused("handler", lambda app: app.ref("\ud800"), r"handler '\\ud800' is not 1 to 128"),
    Refused("partition", using(partition="\ud800"), "partition code .* lone surrogate"),
    Refused("key", using(key="\ud800"), "key .* lone surrogate"),
    Refused("tag", using(tags=["\ud800"]), "tag .* lone surrogate"),
    Refused("limit", lambda _: Limit("\ud800", 1), "limit key .* lone surrogate"),
    Refused("header", using(headers={"a": "\ud800"}), "headers must be valid Unicode"),
    Refused("id", lambda app: app.get("\ud800"), r"'\\ud800' is not a task id"),
    Refused("url", opened("sqlite:///\udcff.db"), "bytes that are not UTF-8", ConfigError),
    Refused("NUL in a queue", using(queue="a\0"), r"queue 'a\\x00' is not"),
    Refused("line end after a queue", using(queue="a\n"), r"queue 'a\\n' is not"),
    Refused("CRLF in a handler", lambda app: app.ref("a\r\nb"), r"handler 'a\\r\\nb' is not"),
    Refused("bidi in a queue", using(queue="a\u202e"), "queue .* is not 1 to 128"),
    Refused("zero width in a queue", using(queue="a\u200b"), "queue .* is not 1 to 128"),
    Refused("CRLF in a header", using(headers={"a": "x\r\nb: y"}), r"headers: 'x\\r\\nb: y' has a control"),
    Refused("CRLF in a header's name", using(headers={"a\r\nb": "x"}), "headers: .* has a control character"),
    Refused("NUL in a partition", using(partition="a\0"), "partition code .* control character"),
    Refused("C1 in a key", using(key="a\x85"), "key .* control character"),
    Refused("escape in a tag", using(tags=["\x1b[31m"]), "tag .* control character"),
    Refused("line end in a namespace", opened("memory://", namespace="a\n"), "namespace .* is not", ConfigError),
    Refused("% in a queue", using(queue="a%"), "queue 'a%' is not"),
    Refused("* in a handler", lambda app: app.tasks(handler="a*"), r"handler 'a\*' is not"),
    Refused("look-alike in a queue", using(queue="mаil"), "queue .* is not"),
    *[
        Refused(f"priority {value!r}", using(priority=value), "priority .* is not an integer from 0 to 9")
        for value in (-1, 10, 1.0, 1.5, True, "5", 10**10, None)
    ],
    *[
        Refused(
            f"{factory.__name__} weight {value!r}",
            made(factory, weight=value, **required_fields),
            "weight .* is not an integer",
        )
        for factory, required_fields in ((QueueConfig, {}), (Partition, {"code": "a"}))
        for value in (0, -1, 1.5, math.nan, math.inf, 1e308, 1_000_001, True)
    ],
    Refused("more than ten years", using(run_after="3654d"), "run_after '3654d' is not within 0s to 3653d"),
    Refused("the year 9999", using(run_after=datetime(9999, 12, 31, tzinfo=UTC)), "more than ten years ahead"),
    Refused("the last moment", using(run_after=datetime.max.replace(tzinfo=UTC)), "more than ten years ahead"),
    Refused("endless delay", using(delay="4000d"), "delay '4000d' is not within"),
    Refused("endless timedelta", using(delay=timedelta(days=4000)), "delay .* is not within"),
    Refused("expires never", using(expires=timedelta.max), "expires .* is not within"),
    Refused("naive", using(run_after=datetime(2030, 1, 1)), "run_after .* has no time zone"),  # noqa: DTZ001
    Refused("a date", using(run_after=date(2030, 1, 1)), "run_after .* is not a duration"),
    Refused("a moment as delay", using(delay=datetime(2030, 1, 1, tzinfo=UTC)), "pass it as run_after"),
    Refused("2**70 seconds", using(delay=2**70), "delay .* is not within"),
    Refused("10**400 seconds", using(delay=10**400), "delay .* is not a duration"),
    Refused("NaN seconds", using(delay=math.nan), "delay nan is not a duration"),
    Refused("text of 400 digits", using(delay="9" * 400), "delay .* is not within"),
    Refused("missing", typed_sent(), "typed.* missing a required argument: 'to'"),
    Refused("too many", typed_sent("a", 1, 2), "too many positional arguments"),
    Refused("unknown name", typed_sent("a", m=1), "unexpected keyword argument 'm'"),
    Refused("wrong type", typed_sent("a", "1"), "argument 'n: int' of typed: expected `int`, got `str`"),
    Refused("no JSON", sent(object()), "cannot be sent as JSON"),
    Refused("a set", sent({1}), "set would not keep its type"),
    Refused("bytes without annotation", sent(b"x"), "bytes would not keep its type"),
    Refused("empty key", using(key=""), "key '' is 0 bytes long; 1 to 512"),
    Refused("key of 10 kB", using(key="k" * 10_000), "is 10000 bytes long; 1 to 512"),
    Refused("key that is a fraction", using(key=5.5), "key 5.5 is not a string"),
    Refused("key with other content", conflict, "key 'k' of queue 'default' is taken by task", IdempotencyConflict),
    Refused("arguments above the limit", sent("x" * 300_000), "300,013 bytes; 262,144", PayloadTooLarge),
    Refused("lease 0", made(QueueConfig, lease=0), "queue lease 0 is not within 0.2s to 1h"),
    Refused("lease of ten years", opened("memory://", lease="3650d"), "lease .* 0.2s to 1h", ConfigError),
    Refused("lease below 0", opened("memory://", lease=-1), "lease -1 is not within", ConfigError),
    Refused("max_attempts 0", made(Retry, max_attempts=0), "max_attempts 0 is not an integer"),
    Refused("max_attempts 10**9", made(Retry, max_attempts=10**9), "max_attempts 1000000000 is not"),
    Refused("max_attempts 3.0", made(Retry, max_attempts=3.0), "max_attempts 3.0 is not an integer"),
    Refused("base 2**10000", made(Retry, base=2**10_000), "retry base .* is not a duration"),
    Refused("cap 2 days", made(Retry, cap="2d"), "retry cap '2d' is not within"),
    Refused("timeout 0", using(timeout=0), "timeout 0 is not within"),
    Refused("retention 366 days", using(retention="366d"), "retention '366d' is not within 0s to 365d"),
    Refused("limit 0", lambda _: Limit("a", 0), "limit 0 is not an integer"),
    Refused("a limit of nothing", lambda _: Limit("a"), "limit 'a' needs n, a rate"),
    Refused("a limit's rate of another unit", lambda _: Limit("a", rate="1/y"), "rate '1/y' is not of the form"),
    Refused("a limit's rate that is a number", lambda _: Limit("a", rate=5), "rate 5 must be a string"),  # type: ignore[arg-type]
    Refused("a long key with a rate", lambda _: Limit("a" * 471, rate="1/s"), "too long for a rate.*470 bytes"),
    Refused("rate 0", made(QueueConfig, rate="0/s"), "rate count 0 is not"),
    Refused("rate of another unit", made(QueueConfig, rate="1/y"), "rate '1/y' is not of the form"),
    Refused("rate per 0", made(Rate, count=1, per=0.0), "rate per 0.0 is not within"),
    Refused("no URL", opened("nothing"), "is not a store's URL", ConfigError),
    Refused("a number", opened(5), "url 5 is not a store's URL", ConfigError),
    Refused("unknown scheme", opened("ftp://me:hunter2@h"), r"'ftp://me:\*\*\*@h': the scheme must", ConfigError),
    Refused("half an address", opened("redis://[::1/0"), "cannot be read: Invalid IPv6", ConfigError),
    Refused("unknown option", opened("sqlite:///x.db?synchronus=full"), "unknown option 'synchronus'", ConfigError),
    Refused("wrong option", opened("sqlite:///x.db?synchronous=maybe"), "not one of full, normal, off", ConfigError),
    Refused("two slashes", opened("sqlite://x.db"), "three or four slashes", ConfigError),
    Refused("no file", opened("sqlite:///"), "names no file", ConfigError),
    Refused("NUL in a path", opened("sqlite:///a%00b"), "has a NUL in its path", ConfigError),
    Refused("a directory", opened("sqlite:////tmp"), "cannot be opened", ConfigError),
    Refused("no directory", opened("sqlite:////nowhere/x.db"), "does not exist; create it first", ConfigError),
    Refused("unknown setting", opened("memory://", leese=3), "'leese': did you mean 'lease'", ConfigError),
    Refused("option of using", using(prioritie=3), "'prioritie': did you mean 'priority'"),
    Refused("option of task", lambda app: app.task(quue="q")(print), "'quue': did you mean 'queue'"),
    Refused("option of a worker", lambda app: app.worker(concurency=1), "'concurency': did you mean 'concurrency'"),
    Refused("setting of a queue", lambda app: app.queue("q").configure(wieght=1), "did you mean 'weight'"),
    Refused("one name twice", twice_named, "two handlers are named 'one'", ConfigError),
    Refused("an invalid id", lambda app: app.get("x"), "'x' is not a task id"),
    Refused("an id in capitals", lambda app: app.why("A" * 32), "is not a task id"),
    Refused("an id to replay", lambda app: app.dead_letters("q").replay("x"), "'x' is not a task id"),
    Refused("an invalid state", lambda app: app.tasks(state="DONE"), "state 'DONE' is not one of SCHEDULED"),
    Refused("a state that is a number", lambda app: app.tasks(state=5), "state 5 is not one of"),  # type: ignore[arg-type]
    Refused("a value that cannot be shown", using(delay=Ugly()), "delay <Ugly> is not a duration"),
    Refused("an invalid limit", using(limit=("a", 1)), "is not a Limit, e.g."),
    Refused("tags that are text", using(tags="abc"), "tags must be a list of strings"),
    Refused("17 tags", using(tags=["t"] * 17), "at most 16 tags, not 17"),
    Refused("headers of numbers", using(headers={"a": 1}), "headers must map strings to strings"),
    Refused("headers of 5 KB", using(headers={"a": "x" * 5000}), "headers and tags are 5,001 bytes", PayloadTooLarge),
    Refused("an ordered partition without a code", using(partition="!"), "without a code"),
    Refused(
        "a lambda without a name", lambda app: app.task(lambda: None), "<lambda>' is not 1 .*choose another name with @"
    ),
    Refused("a parallel code, ordered", made(Partition, code="a", ordered=True), "write '!a' for the ordered one"),
    Refused("an ordered code, parallel", made(Partition, code="!a", ordered=False), "write 'a' for the parallel one"),
    Refused("an invalid message", lambda app: app.enqueue_many(["x"]), "'x' is not a message"),  # type: ignore[list-item]
]


@pytest.mark.parametrize("row", REFUSED, ids=lambda row: row.name)
def test_invalid_input_is_rejected_immediately(app: App, row: Refused) -> None:
    before = len(list(app.tasks()))
    with pytest.raises(row.error, match=row.told) as caught:
        row.call(app)
    assert len(str(caught.value)) < LONGEST
    assert "hunter2" not in str(caught.value)
    assert len(list(app.tasks())) == before + (row.error is IdempotencyConflict)


@pytest.mark.parametrize(
    "value", [2**53 + 1, 2**63, -(2**63) - 1, 2**64, 10**100, 10**4000], ids=lambda n: f"{n.bit_length()} bits"
)
def test_a_large_number_stays_exact(app: App, value: int) -> None:
    assert app.get(app.ref("h").enqueue(value, n=[value]).id).args == [value]


@pytest.mark.parametrize("text", ["a\0b", "\u202e", "\u200b", "\r\n", "\x1b[31m", "😀", "\uffff"], ids=ascii)
def test_arguments_accept_any_string(app: App, text: str) -> None:
    assert app.get(app.ref("h").enqueue(text).id).args == [text]


@pytest.mark.parametrize(
    ("first_text", "other"),
    [("A", "a"), ("a", "a "), ("é", "e\u0301"), ("ß", "ss"), ("a%", "ab"), ("a_", "ab"), ("*", "a")],
)
def test_keys_and_codes_are_compared_as_bytes(app: App, first_text: str, other: str) -> None:
    first, second = (
        app.ref("h").using(key=text, partition=text, tags=[text]).enqueue().id for text in (first_text, other)
    )
    assert first != second
    for text, expected_id in ((first_text, first), (other, second)):
        assert [task.id for task in app.tasks(partition=text)] == [expected_id]
        assert [task.id for task in app.tasks(tag=text)] == [expected_id]


@pytest.mark.parametrize(
    "due_at",
    [
        datetime(2000, 1, 1, tzinfo=UTC),
        datetime.min.replace(tzinfo=UTC),
        datetime.min.replace(tzinfo=EAST),
    ],
    ids=["2000", "year 1", "year 1 of an eastern zone"],
)
def test_past_due_time_is_ready_immediately(app: App, due_at: datetime) -> None:
    assert app.ref("h").using(run_after=due_at).enqueue().state() == "QUEUED"


# ── what only a worker meets ─────────────────────────────────────────────────────────────────────────────────────────


def worked(app: App, name: str, *args: Any) -> TaskInfo:
    """The task of this handler, enqueued by its name, after an embedded worker has had it."""
    handle = app.ref(name, retry=Retry(max_attempts=1)).enqueue(*args)
    with app.worker(queues=["default"], concurrency=1) as worker:
        assert worker.drain(60)
    return handle.info()


@pytest.mark.parametrize("name", ["os.system", "__class__", "builtins.exec"])
def test_handler_name_never_triggers_import(app: App, name: str, tmp_path: Path) -> None:
    task = worked(app, name, f"touch {tmp_path}/here")
    assert (task.state, task.attempt) == ("QUEUED", 0)
    assert not (tmp_path / "here").exists()


def test_mismatched_arguments_never_reach_handler(app: App) -> None:
    typed(app)
    task = worked(app, "typed", "a", "1")
    assert (task.state, task.attempt) == ("QUEUED", 0)
    assert "argument 'n: int' of typed: expected `int`, got `str`" in str(task.misfit)


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


def unprintable() -> None:
    raise Unprintable


def long_winded() -> None:
    raise ValueError("x" * 100_000)


@pytest.mark.parametrize(
    ("function", "expected_error"),
    [
        (lambda: object(), "cannot be sent as JSON"),
        (lambda: math.nan, "nan is not a JSON number"),
        (lambda: "\ud800", "surrogates not allowed"),
        (lambda: "x" * 300_000, "300,002 bytes; 262,144 are allowed"),
        (lambda: HUGE, "Exceeds the limit"),
        (unprintable, "Unprintable: (its text cannot be made: __str__ raised RuntimeError"),
        (long_winded, "ValueError: xxx"),
    ],
    ids=["no JSON", "NaN", "surrogate", "300 kB", "5,000 digits", "__str__ raises", "100 kB of text"],
)
def test_unstorable_result_or_error_fails_attempt(
    app: App, function: Callable[[], object], expected_error: str
) -> None:
    app.task(name="h")(function)
    task = worked(app, "h")
    assert task.state == "FAILED"
    assert expected_error in (task.error or "")
    assert len(task.error or "") < 2100
    assert len((task.traceback or "").encode()) <= MAX_TRACEBACK


@pytest.mark.parametrize("backoff", ["exponential", "linear", "fixed"])
def test_retry_delay_does_not_overflow(backoff: Any) -> None:
    policy = Retry(max_attempts=1000, backoff=backoff, base=86400.0, cap=86400.0, jitter=False)
    assert policy.delay(10_000, Random(0)) == 86400 * 1_000_000


# ── what only a store meets ──────────────────────────────────────────────────────────────────────────────────────────


def test_settle_with_wrong_epoch_is_ignored(app: App) -> None:
    handle = app.ref("h").enqueue()
    (delivery,) = app.store.claim(Claim(queues=["default"], limit=1, worker="w")).deliveries
    for epoch in (0, 2, -1, 2**62):
        delivery.epoch = epoch
        assert app.store.settle(Settle(items=[Settlement(delivery, Ack())])) == [False]
    assert handle.state() == "RUNNING"
    delivery.epoch = 1
    assert app.store.settle(Settle(items=[Settlement(delivery, Ack())])) == [True]


def test_namespaces_are_isolated(tmp_path: Path) -> None:
    url = f"sqlite:///{tmp_path}/q.db"
    with App(url) as own_app, App(url, namespace="other") as other:
        handle = own_app.ref("h").enqueue()
        with pytest.raises(TaskNotFound):
            other.get(handle.id)
        assert other.store.cancel([handle.id]) == [None]
        assert handle.state() == "QUEUED"


@pytest.mark.parametrize("name", ["TASKMQ_URI", "TASKMQ_ULR", "TASKMQ_UR", "TASKMQURL"])
def test_misspelled_variable_is_reported(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TASKMQ_URL", raising=False)
    monkeypatch.setenv(name, "redis://:hunter2@h/0")
    with pytest.raises(ConfigError, match=f"{name} is not a setting: did you mean TASKMQ_URL") as caught:
        App()
    assert "hunter2" not in str(caught.value)
    monkeypatch.setenv("TASKMQ_URL", "memory://")
    assert App().config.url == "memory://"


def test_unrelated_variables_are_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("TASKMQ_URL", raising=False)
    monkeypatch.setenv("TASKMQ_TOKEN", "x")
    monkeypatch.setenv("TASKMQ_EXAMPLES", "x")
    assert App().config.url == "sqlite:///taskmq.db"
