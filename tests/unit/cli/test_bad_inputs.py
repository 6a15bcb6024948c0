"""Bad input and the error that it gets, one row for each case."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.unit.cli.project import URL, Taskmq, opened, tasks

AT = ("--url", URL)
LONGEST = 1100
"""Characters of an error's line, whatever was given."""


class Refused(NamedTuple):
    name: str
    words: tuple[str, ...]
    told: str
    code: int = 2


def sent(*arguments: str) -> tuple[str, ...]:
    return ("enqueue", "h", *AT, *arguments)


def to_shop(*arguments: str) -> tuple[str, ...]:
    return ("enqueue", "shop.send", "--app", "shop", *arguments)


def configured(*arguments: str) -> tuple[str, ...]:
    return ("queue", "configure", "q", *AT, *arguments)


ROWS = [
    Refused("nested without end", sent("--args", "[" * 100_000), "--args is not JSON: "),
    Refused("NaN", sent("--args", "[NaN]"), "--args is not JSON"),
    Refused("1e999", sent("--args", "[1e999]"), "--args is not JSON: Number out of range"),
    Refused("5,000 digits", sent("--args", f"[{'9' * 5000}]"), "--args is not JSON: Integer value out of range"),
    Refused("priority of 5,000 digits", sent("--priority", "9" * 5000), "Invalid value for '--priority'"),
    Refused("delay of 5,000 digits", sent("--delay", "9" * 5000), "is not within 0s to 3653d"),
    Refused("limit of 5,000 digits", ("task", "list", *AT, "--limit", "9" * 5000), "Invalid value for '--limit'"),
    Refused("argument", sent("--args", '["\\ud800"]'), "--args is not JSON"),
    Refused("bytes in an argument", sent("--args", '["\udcff"]'), "--args is not JSON: 'utf-8' codec"),
    Refused("bytes in a named one", sent("--kwargs", '{"\udcff": 1}'), "--kwargs is not JSON"),
    Refused("bytes in a handler", ("enqueue", "\udcff", *AT), r"handler '\udcff' is not 1 to 128"),
    Refused("bytes in a key", sent("--key", "\udcff"), r"key '\udcff' has a lone surrogate"),
    Refused("bytes in an id", ("task", "show", "\udcff", *AT), r"'\udcff' is not a task id"),
    Refused("bytes in a tag", ("task", "list", *AT, "--tag", "\udcff"), "lone surrogate"),
    Refused("bytes in a path", ("status", "--url", "sqlite:///\udcff.db"), "bytes that are not UTF-8"),
    Refused("bytes in an app", ("status", "--app", "\udcff"), r"'\udcff' does not name an app"),
    Refused("line end in a queue", ("queue", "pause", "a\n", *AT), r"queue 'a\n' is not 1 to 128"),
    Refused("escape in a partition", sent("--partition", "\x1b[31m"), r"partition code '\x1b[31m' has a control"),
    Refused("NUL in a namespace", ("status", *AT, "--namespace", "a\0"), r"namespace 'a\x00' is not"),
    Refused("escape in an option", ("status", "--\x1b[31m"), r"\x1b[31m"),
    Refused("% as a handler", ("task", "list", *AT, "--handler", "%"), "handler '%' is not"),
    Refused("* as a queue", ("task", "list", *AT, "--queue", "*"), "queue '*' is not"),
    Refused("queue to replay to", ("failed", "retry", "0" * 32, "--to", "a*", *AT), "queue 'a*' is not"),
    Refused("priority -1", sent("--priority", "-1"), "priority -1 is not an integer from 0 to 9"),
    Refused("priority 10", sent("--priority", "10"), "priority 10 is not"),
    Refused("priority 1.0", sent("--priority", "1.0"), "'1.0' is not a valid integer"),
    Refused("weight 0", configured("--weight", "0"), "queue weight 0 is not an integer from 1"),
    Refused("weight 1e3", configured("--weight", "1e3"), "'1e3' is not a valid integer"),
    Refused("weight nan", configured("--weight", "nan"), "'nan' is not a valid integer"),
    Refused("negative delay", sent("--delay", "-1"), "delay '-1' is not a duration"),
    Refused("eleven years", sent("--delay", "4018d"), "delay '4018d' is not within"),
    Refused("delay NaN", sent("--delay", "nan"), "delay 'nan' is not a duration"),
    Refused("a name of Python's", ("enqueue", "os.system", "--app", "shop"), "no handler 'os.system'", 3),
    Refused("missing", to_shop(), "missing a required argument: 'to'"),
    Refused("wrong type", to_shop("--args", '["a", "b"]'), "argument 'n: int' of shop.send: expected `int`"),
    Refused("unknown name", to_shop("--kwargs", '{"too": 1}'), "cannot be called this way"),
    Refused("no array", sent("--args", '{"a": 1}'), "is JSON, but not an array"),
    Refused("empty key", sent("--key", ""), "key '' is 0 bytes long; 1 to 512"),
    Refused("key of 10 kB", sent("--key", "k" * 10_000), "10000 bytes long; 1 to 512"),
    Refused("key_ttl 400 days", sent("--key", "k", "--key-ttl", "400d"), "key_ttl '400d' is not within"),
    Refused("arguments of 300 kB", sent("--args", f'["{"x" * 300_000}"]'), "300,013 bytes; 262,144 are allowed"),
    Refused("lease 0", configured("--lease", "0"), "queue lease '0' is not within 0.2s to 1h"),
    Refused("lease ten days", configured("--lease", "10d"), "queue lease '10d' is not within"),
    Refused("max_running -1", configured("--max-running", "-1"), "queue max_running -1 is not"),
    Refused("rate 0/s", configured("--rate", "0/s"), "rate count 0 is not"),
    Refused("rate often", configured("--rate", "often"), "rate 'often' is not of the form"),
    Refused("no URL", ("status", "--url", "nonsense"), "is not a store's URL"),
    Refused("unknown scheme", ("status", "--url", "ftp://me:hunter2@h"), "'ftp://me:***@h': the scheme must be"),
    Refused("half an address", ("status", "--url", "redis://[::1/0"), "cannot be read: Invalid IPv6 URL"),
    Refused("unknown option", ("status", "--url", f"{URL}?synchronus=1"), "unknown option 'synchronus'"),
    Refused("no such file", sent("--from", "nowhere.csv"), "File 'nowhere.csv' does not exist"),
    Refused("no such app", ("status", "--app", "shop:nope"), "has no App named 'nope'; it has shop:app"),
    Refused("no option", ("status", "--watsh"), "No such option"),
    Refused("no command", ("statsu",), "No such command 'statsu'"),
    *[
        Refused(
            f"an invalid id, {' '.join(arguments)}",
            (*arguments, "x", *AT),
            "'x' is not a task id: expected 6 to 32 hex",
        )
        for arguments in (
            ("task", "show"),
            ("task", "cancel"),
            ("task", "retry"),
            ("failed", "show"),
            ("failed", "retry"),
            ("failed", "delete"),
            ("why",),
        )
    ],
]


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row.name)
def test_invalid_input_prints_one_line_error(taskmq: Taskmq, shop: Path, row: Refused) -> None:
    ran = taskmq(*row.words)
    assert (ran.code, ran.out) == (row.code, "")
    assert row.told in ran.err
    assert ran.err.startswith("taskmq: ")
    assert ran.err.removesuffix("\n").isprintable()
    assert len(ran.err) < LONGEST
    assert "hunter2" not in ran.err
    assert not Path("shop.db").exists() or tasks() == []


def test_deeply_nested_json_line_is_reported(taskmq: Taskmq, shop: Path) -> None:
    Path("rows.jsonl").write_text('{"text": "a"}\n{"text": ' + "[" * 100_000 + "\n")
    ran = taskmq("enqueue", "shop.note", "--app", "shop", "--from", "rows.jsonl")
    assert (ran.code, ran.err.count("\n")) == (2, 1)
    assert "line 2: not JSON" in ran.err
    assert tasks() == []


@pytest.mark.parametrize("number", [str(2**53 + 1), str(-(2**63) - 1), "9" * 100])
def test_a_large_number_stays_exact(taskmq: Taskmq, shop: Path, number: str) -> None:
    task_id = taskmq(*sent("--args", f"[{number}]")).out.strip()
    assert f"[{number}]" in taskmq("task", "show", task_id, *AT).out


@pytest.mark.parametrize(("first_text", "other"), [("A", "a"), ("a", "a "), ("é", "e\u0301"), ("a%", "ab"), ("*", "a")])
def test_keys_and_codes_are_compared_as_bytes(taskmq: Taskmq, shop: Path, first_text: str, other: str) -> None:
    ids = [taskmq(*sent("--key", text, "--partition", text)).out.strip() for text in (first_text, other)]
    assert len(set(ids)) == 2
    listed_tasks = taskmq("task", "list", *AT, "--partition", first_text, "--json").json
    assert [task["id"] for task in listed_tasks] == ids[:1]


def test_the_same_key_with_other_content_is_a_conflict(taskmq: Taskmq, shop: Path) -> None:
    first = taskmq(*sent("--key", "k", "--args", "[1]")).out.strip()
    ran = taskmq(*sent("--key", "k", "--args", "[2]"))
    assert (ran.code, ran.out) == (1, "")
    assert f"key 'k' of queue 'default' is taken by task {first}" in ran.err


def newer_schema() -> None:
    with opened() as store:
        store.pause_queue("q", False)
    import sqlite3
    from contextlib import closing

    with closing(sqlite3.connect("shop.db")) as connection:
        connection.execute("UPDATE taskmq_schema SET version=99")
        connection.commit()


def no_database() -> None:
    Path("shop.db").write_text("Dear diary, " * 100)


@pytest.mark.parametrize(
    ("make", "expected_error"), [(newer_schema, "made by a newer taskmq"), (no_database, "not a SQLite database")]
)
def test_incompatible_database_is_not_modified(
    taskmq: Taskmq, shop: Path, make: Callable[[], None], expected_error: str
) -> None:
    """A database of a newer version, or a file that is not a database, gets a one-line error and is not changed."""
    make()
    before = Path("shop.db").read_bytes()
    for arguments in (sent(), ("status", *AT), ("worker", "shop:app")):
        ran = taskmq(*arguments)
        assert (ran.code, ran.out) == (2, "")
        assert expected_error in ran.err.splitlines()[-1]
    assert Path("shop.db").read_bytes() == before


@pytest.mark.parametrize("name", ["TASKMQ_URI", "TASKMQ_ULR", "TASKMQ_APPS"])
def test_misspelled_variable_is_reported(
    taskmq: Taskmq, project: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv(name, "sqlite:///secret-hunter2.db")
    ran = taskmq("enqueue", "h")
    assert (ran.code, ran.out) == (2, "")
    assert f"{name} is not a setting: did you mean TASKMQ_" in ran.err
    assert "hunter2" not in ran.err
    assert os.listdir() == []


def test_misspelled_setting_is_reported(taskmq: Taskmq, project: Path) -> None:
    (project / "pyproject.toml").write_text('[tool.taskmq]\nulr = "sqlite:///x.db"\n')
    ran = taskmq("enqueue", "h")
    assert (ran.code, ran.out) == (2, "")
    assert "called 'ulr': did you mean 'url'?" in ran.err
