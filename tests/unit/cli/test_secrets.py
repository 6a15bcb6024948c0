"""Properties of all output: it contains no password, and no control character from a user's text."""

import io
import json
import logging
import random
import re
import socket
import traceback
import unicodedata
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any
from urllib.parse import quote

import pytest

import taskmq as package
from taskmq import App, ConfigError, TaskMQError
from taskmq._stores.base import Claim, Settle, Settlement
from taskmq._stores.registry import open_database, open_schema, open_store
from taskmq._stores.sql.postgresql.settings import Settings
from taskmq._utils.escaping import escape_controls
from taskmq._utils.urls import check_url, mask_secrets, origin_of, without_secrets
from taskmq.cli.output import echo_table
from taskmq.client import Client, Credentials
from taskmq.logs import LOGGERS, JsonFormatter, TextFormatter
from taskmq.outcome import Dead
from taskmq.web.formatting import plain
from tests.stores.factories import URLS
from tests.support.servers import free_port
from tests.unit.cli.project import URL, Taskmq, opened

MARKER = "zq"
"""Every generated password has this between any two delimiters, so a leak of any part of it is found."""
DELIMITERS = [*"@:/?#&=%[] +,;'\"\\\t\u00e9\u2100\u20ac", "%00", "%ff", "%40", "//", "://", "@@"]
TEMPLATES = (
    *(f"{scheme}://me:{{raw}}@{{host}}/0" for scheme in ("postgresql", "mysql", "redis", "amqp", "http", "postgres")),
    *(
        f"{scheme}://me:{{raw}}@{{host}}/0?nonsense=1"
        for scheme in ("postgresql", "redis+sentinel", "memory", "sqlite")
    ),
    "postgresql://me:{encoded}@{host}/db",
    "postgresql://me@corp:{raw}@{host},{host}/db?application_name=me@here",
    "postgresql://{host}/db?password={raw}&sslmode=disable",
    "postgresql://{host}/db?sslpassword={encoded}",
    "postgresql:/me:{raw}@{host}/db",
    "postgresql:///me:{raw}@{host}/db",
    "redis://:{raw}@{host}",
    "redis+sentinel://{host}/main?sentinel_password={raw}",
    "amqp://{host}/?state=postgresql://me:{raw}@{host}/db&heartbeat=0",
    "amqp://me:{encoded}@{host}/?heartbeat=0&state=mysql%3A%2F%2Fme%3A{encoded}%40{host}%2Fdb",
    "amqp://{host}/?management=http://me:{raw}@{host}&state=redis://:{encoded}@{host}",
    "amqp://{host}/?state=postgresql://{host}/db%3Fpassword%3D{encoded}",
    "http://{host}/?token={raw}",
    "host=db user=me password={raw}",
)
CREDENTIALS = Credentials(token=f"tmq_{'0' * 16}_{MARKER * 21}z")
SEQUENCES = ["\x1b[2J", "\x1b]0;title\x07", "\x9b31m", "\r", "\b", "\x7f", "\x85", "\u202e", "\u2028", "\n2030-01-01 x"]


def password(rng: random.Random) -> str:
    parts = [rng.choice(DELIMITERS) + MARKER + str(rng.randrange(10)) for _ in range(rng.randint(1, 4))]
    return rng.choice(["", "", "123", MARKER]) + "".join(parts) + rng.choice(["", "", *DELIMITERS])


def urls(host: str, rounds: int) -> Iterator[str]:
    rng = random.Random(1)
    for template in TEMPLATES * rounds:
        raw = password(rng)
        yield template.format(raw=raw, encoded=quote(raw, safe=""), host=host)


def hostile_texts(count: int) -> Iterator[str]:
    rng = random.Random(2)
    for _ in range(count):
        controls = [chr(rng.choice([*range(1, 32), *range(127, 160)])) for _ in range(4)]
        yield "text" + "x".join(rng.sample([*SEQUENCES, *controls], 8)) + f" redis://me:{MARKER}@db/0"


def assert_safe(output: str) -> None:
    assert not [c for c in output if c not in "\n\t" and (unicodedata.category(c) == "Cc" or c in "\u202e\u2028")]
    assert MARKER not in output


@pytest.fixture
def host(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """A local port that rejects connections. Looking up any other host fails the test."""
    lookup = socket.getaddrinfo

    def only_local(name: str, *args: Any, **kwargs: Any) -> Any:
        if name != "127.0.0.1":
            pytest.fail(f"{name!r} was taken for a host")
        return lookup(name, *args, **kwargs)

    monkeypatch.setattr(socket, "getaddrinfo", only_local)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{closed.getsockname()[1]}"


def test_masked_url_contains_no_part_of_the_password() -> None:
    for url in urls("db.example:1", 200):
        assert MARKER not in without_secrets(url) + origin_of(url), url


def test_errors_and_their_causes_contain_no_password(host: str) -> None:
    def open_app(url: str) -> None:
        with closing(App(url)) as app:
            assert MARKER not in repr(app) + repr(app.config)
            app.store.now()

    openers: list[Callable[[str], object]] = [
        open_app,
        lambda url: open_store(url, credentials=CREDENTIALS).now(),
        lambda url: open_schema(url).up(),
        lambda url: Client(url, CREDENTIALS),
    ]
    for url in urls(host, 8):
        for opener in openers:
            with pytest.raises(TaskMQError) as caught:
                opener(url)
            error: BaseException | None = caught.value
            while error is not None:  # error trackers also follow a suppressed context
                assert MARKER not in repr(error) + "".join(traceback.format_exception_only(error)), url
                error = error.__cause__ or error.__context__
    with pytest.raises(ConfigError, match="cannot be read"):
        open_database(f"postgresql://me:[{MARKER}]@{host}/db")


@pytest.mark.parametrize("scheme", ["postgresql", "mysql", "redis", "redis+sentinel", "amqp"])
def test_frames_of_a_failed_connection_contain_no_password(host: str, scheme: str, monkeypatch) -> None:
    monkeypatch.setenv("TASKMQ_URL", f"{scheme}://me:{MARKER}@{host}/0")
    with closing(App()) as app, pytest.raises(TaskMQError) as caught:
        app.ref("send").enqueue()
    assert MARKER not in variables_of(caught.value)


@pytest.mark.parametrize("name", ["postgresql", "mariadb", "redis"])
def test_frames_of_a_failed_later_connection_contain_no_password(name: str, tmp_path, monkeypatch) -> None:
    with closing(App(URLS[name](tmp_path))) as app:
        settings = (app.store._runner.server if name == "redis" else app.store._engine).settings
        monkeypatch.setattr(
            settings, "password", lambda: {"password": MARKER, "port": free_port(), "host": "127.0.0.1"}
        )
        with pytest.raises(TaskMQError) as caught:
            (app.store._runner.server if name == "redis" else app.store._engine)._connect()
    assert MARKER not in variables_of(caught.value)


def variables_of(error: BaseException | None) -> str:
    """Return the local variables that an error tracker would collect."""
    if error is None:
        return ""
    frames = [frame.f_locals for frame, _ in traceback.walk_tb(error.__traceback__)]
    return repr(frames[1:]) + variables_of(error.__cause__ or error.__context__)


@pytest.mark.parametrize("prefix", ["", "redis://"])
@pytest.mark.parametrize("command", ["status", "doctor"])
def test_commands_do_not_quote_a_connection_string(taskmq: Taskmq, host: str, command: str, prefix: str) -> None:
    ran = taskmq(command, "--url", f"{prefix}{host},password={MARKER}=,ssl=True,abortConnect=False")
    assert ran.code != 0
    assert MARKER not in ran.out + ran.err


def test_commands_print_no_password(taskmq: Taskmq, host: str) -> None:
    commands = (
        ("status", "--url"),
        ("doctor", "--json", "--url"),
        ("doctor", "--url"),
        ("migrate", "up", "--database"),
        ("admin", "application", "list", "--database"),
        ("move", "--to", "memory://", "--from"),
    )
    rng = random.Random(3)
    for url in urls(host, 3):
        ran = taskmq("--debug", *rng.choice(commands), url)
        assert ran.code not in (0, 70), ran
        assert MARKER not in ran.out + ran.err, url


@pytest.mark.parametrize(
    "url",
    [
        "postgresql://me@corp@db/shop?user=me@corp&application_name=a@b",
        "postgresql://[::1]:5432,db:5433/shop?host=@socket",
        "amqp://mq:5672/?state=postgresql://me@db:5432/shop&heartbeat=5&certfile=/keys/a@b.pem",
        "amqp://mq/?state=sqlite:////data/a:b@c.db",
        "sqlite:///C:/users/me@corp/tasks.db",
        "https://example.com:8443/@team",
    ],
)
def test_url_without_a_secret_is_accepted_and_shown_unchanged(url: str) -> None:
    check_url(url)
    assert without_secrets(url) == url
    assert mask_secrets(f"{url} failed for kim@example.com") == f"{url} failed for kim@example.com"


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("at 'redis://:two words@db/0': down", "at 'redis://:***@db/0': down"),
        ("redis://a:b@db and mysql://c:d@db, too", "redis://a:***@db and mysql://c:***@db, too"),
        ("GET https://example.com/a?api_key=1&page=2 failed", "GET https://example.com/a?api_key=***&page=2 failed"),
        ("redis://hunter2@db", "redis://***@db"),
        (f"Bearer {CREDENTIALS.token}.", f"Bearer tmq_{'0' * 16}_***."),
        ("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw", "whsec_***"),
    ],
)
def test_masking_a_text_keeps_the_words_around_a_secret(text: str, masked: str) -> None:
    assert mask_secrets(text) == masked == mask_secrets(masked)


@pytest.mark.parametrize("secret", ["50%off", "two words", "a@b", "a+b"])
def test_postgresql_receives_an_unencoded_password_unchanged(secret: str) -> None:
    for url in (f"postgresql://me:{secret}@db/shop", f"postgresql://me@db/shop?password={secret}"):
        assert Settings(url).parameters == {"user": "me", "password": secret, "host": "db", "dbname": "shop"}


def test_escaped_json_decodes_to_the_same_value() -> None:
    for text in hostile_texts(200):
        assert json.loads(escape_controls(json.dumps(text, ensure_ascii=False))) == text
        assert_safe(plain(text))


@pytest.mark.parametrize(
    ("logger", "formatter"),
    [
        ("shop", TextFormatter("%(asctime)s %(note)s %(message)s")),
        ("shop", JsonFormatter()),
        ("taskmq.worker", logging.Formatter()),
        ("taskmq.server", logging.Formatter()),
    ],
)
def test_log_records_are_sanitized(logger: str, formatter: logging.Formatter) -> None:
    log, stream = logging.getLogger(logger), io.StringIO()
    handler = logging.StreamHandler(stream)
    handler.setFormatter(formatter)
    log.addHandler(handler)
    hostile = list(hostile_texts(50))
    try:
        for text in hostile:
            log.error("failed: %s", text, exc_info=ValueError(text), extra={"note": {"nested": [text]}})
    finally:
        log.removeHandler(handler)
    assert_safe(stream.getvalue())
    assert stream.getvalue().count("failed: text") == len(hostile)
    assert "\n2030-01-01 x" not in stream.getvalue()


def test_commands_escape_stored_text(taskmq: Taskmq) -> None:
    for text in hostile_texts(3):
        with App(URL) as app:
            task_id = app.ref("h").enqueue(text).id
        with opened() as store:
            (delivery,) = store.claim(Claim(queues=["default"], limit=1, worker=text)).deliveries
            store.settle(Settle(items=[Settlement(delivery, Dead(text, text, text))]))
        for arguments in (("task", "show", task_id), ("failed", "show", task_id), ("failed", "list"), ("why", task_id)):
            ran = taskmq(*arguments, "--url", URL)
            assert "text" in ran.out
            assert_safe(ran.out + ran.err)
            assert_safe(taskmq(*arguments, "--url", URL, "--json").out.replace(MARKER, ""))  # JSON keeps the data
        assert_safe(taskmq("task", "show", text, "--url", URL).err)


def test_table_on_a_terminal_is_sanitized(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    echo_table(["error"], [[text] for text in hostile_texts(20)])
    assert_safe(re.sub(r"\x1b\[[01]m", "", capsys.readouterr().out))  # the header is bold


def test_all_output_goes_through_the_sanitizing_functions() -> None:
    sources = {path: path.read_text() for path in Path(package.__file__).parent.rglob("*.py")}
    loggers = {name for source in sources.values() for name in re.findall(r'getLogger\("(taskmq[\w.]*)"', source)}
    assert loggers == set(LOGGERS)
    direct = {path.name for path, source in sources.items() if path.parent.name == "cli" and "click.echo(" in source}
    assert direct == {"terminal.py", "errors.py"}
