"""``taskmq enqueue --from`` enqueues exactly one task per row."""

import gc
import json
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from taskmq import App, Handle, Limit, Partition
from taskmq._model.message import Message
from taskmq.cli.importer.reader import Row, RowError
from taskmq.cli.importer.row_mapper import RowKeys
from taskmq.cli.importer.spool import Spool
from tests.unit.cli.project import URL, Taskmq, tasks

PEOPLE = "to,n\na,1\nb,2\n"
CSV_KEYS = ["1d136665f2739de01e023f6867ada001", "dc7c767100a88bd258142b70d347b8f0", "d44156e6a36e2506cabea7b8dd78d744"]
JSON_KEYS = ["458efae8b5d3c810fe43b976129f816b", "33fb413f518ace123332d0773e1b3f7c", "db0fc9b04f59f4097eafdf406b4aaa2a"]
EVENTS = "case,activity,urgency\nc1,open,9\nc2,open,\nc1,close,0\n"


def write(name: str, text: str | bytes) -> str:
    Path(name).write_bytes(text if isinstance(text, bytes) else text.encode())
    return name


def kwargs() -> list[dict[str, Any]]:
    return [task.kwargs for task in tasks()]


def test_each_row_is_a_task_in_the_files_order(taskmq: Taskmq, shop: Path) -> None:
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    assert (ran.code, ran.out, ran.err) == (0, "published 2, duplicates 0\n", "")
    assert kwargs() == [{"to": "a", "n": 1}, {"to": "b", "n": 2}]


def test_keys_from_encrypted_values_need_a_secret_source_id(taskmq: Taskmq, project: Path) -> None:
    source = """
from typing import Annotated
from taskmq import App, Encrypted
app = App(encryption_keys=["-_" * 21 + "A="])
@app.task
def store(pin: Annotated[str, Encrypted]) -> None: ...
"""
    write("vault.py", source)
    command = ("enqueue", "vault.store", "--app", "vault", "--from", write("pins.csv", "pin\n1234\n"))
    assert "pass a long secret as --source-id" in taskmq(*command).err
    ran = taskmq(*command, "--source-id", "a-long-secret")
    assert (ran.code, ran.err) == (0, "")
    assert "a-long-secret" not in repr(tasks())


def test_cells_are_converted_to_annotated_types(taskmq: Taskmq, shop: Path) -> None:
    table = "case,activity,at,cost\n007,x,2026-03-01,1.5\n8,y,,\n"
    assert taskmq("enqueue", "shop.record", "--app", "shop", "--from", write("c.csv", table)).code == 0
    assert kwargs() == [
        {"case": "007", "activity": "x", "at": "2026-03-01", "cost": 1.5},
        {"case": "8", "activity": "y"},
    ]


@pytest.mark.parametrize(
    ("text", "arguments"),
    [
        ("to;n\na;1\n", ()),
        ("People of May;\n;\nTo;N\na;1\n", ()),
        ("People, May\nname,count\na,1\n", ("--header-line=2", "--column-arg=NAME=to", "--column-arg=count=n")),
        ("To,N\nŻ,1\n".encode("cp1250"), ("--encoding=cp1250",)),
    ],
)
def test_a_header_is_found_by_the_handlers_parameters(
    taskmq: Taskmq, shop: Path, text: str | bytes, arguments: tuple[str, ...]
) -> None:
    """Titles above the header, other separators and other case give the same arguments; options settle the rest."""
    assert taskmq("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", text), *arguments).code == 0
    assert kwargs() == [{"to": "Ż" if isinstance(text, bytes) else "a", "n": 1}]


@pytest.mark.parametrize(
    ("at", "cost", "arguments", "expected"),
    [
        ("4.3.2026", "1.234,50", (), ("2026-03-04", 1234.5)),
        ("2026/03/04", "1 234,5", (), ("2026-03-04", 1234.5)),
        ("4 Mar 2026", "(75.00)", (), ("2026-03-04", -75.0)),
        ("2026-03-04 00:00", "−1,234,567", (), ("2026-03-04", -1234567.0)),
        ("２０２６-０３-０４", "１２.５", (), ("2026-03-04", 12.5)),
        ("25/12/2026", "0,999", (), ("2026-12-25", 0.999)),
        ("3/4/2026", "1.234", ("--dates=month-first", "--decimal=comma"), ("2026-03-04", 1234.0)),
        ("4/3/2026", "1.234", ("--dates=day-first", "--decimal=point"), ("2026-03-04", 1.234)),
    ],
)
def test_localized_dates_and_numbers_are_parsed(
    taskmq: Taskmq, shop: Path, at: str, cost: str, arguments: tuple[str, ...], expected: tuple[str, float]
) -> None:
    write("c.csv", f"case;activity;at;cost\n1;x;{at};{cost}\n")
    assert taskmq("enqueue", "shop.record", "--app", "shop", "--from", "c.csv", *arguments).code == 0
    assert [(task["at"], task["cost"]) for task in kwargs()] == [expected]


@pytest.mark.parametrize(
    ("at", "cost", "expected_error"),
    [
        ("03/04/2026", "1", "at is '03/04/2026': 2026-04-03 or 2026-03-04? Pass --dates day-first or"),
        ("", "1.234", "cost is '1.234': 1.234 or 1234? Pass --decimal point or --decimal comma"),
        ("46085", "", "at is '46085': a spreadsheet's day number; format the column as dates"),
        ("", "$5", "a valid example is 1234.50"),
        ("3/4/26", "", "the year has two digits"),
    ],
)
def test_ambiguous_cell_is_rejected(taskmq: Taskmq, shop: Path, at: str, cost: str, expected_error: str) -> None:
    write("c.csv", f"case;activity;at;cost\n1;x;{at};{cost}\n")
    ran = taskmq("enqueue", "shop.record", "--app", "shop", "--from", "c.csv")
    assert (ran.code, ran.err.count("\n")) == (2, 1)
    assert expected_error in ran.err
    assert not tasks()


@pytest.mark.parametrize(("text", "count"), [("to,n\na,1\nb,2\nTotal,3\n", 3), ("to;n;\n;1;\nSumme:;;\nb;2;\n", 3)])
def test_totals_row_requires_totals_option(taskmq: Taskmq, shop: Path, text: str, count: int) -> None:
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", text))
    assert "may be a sum of the rows above; pass --totals skip or --totals publish" in taskmq(*arguments).err
    assert taskmq(*arguments, "--totals=skip").out == f"published {count - 1}, duplicates 0\n"
    assert taskmq(*arguments, "--totals=publish").out == "published 1, duplicates 2\n"
    assert taskmq(*arguments[:-1], write("q.csv", "to,n\nTotal,1\nb,2\n")).code == 0


def test_a_dry_run_shows_the_rows_as_understood(taskmq: Taskmq, shop: Path) -> None:
    write("c.csv", "Case;Activity;At;urgency\n1;x;4.3.2026;7\n2;y;;\n3;z;;\n4;z;;\n")
    arguments = (
        "enqueue",
        "shop.record",
        "--app",
        "shop",
        "--from",
        "c.csv",
        "--priority-column",
        "urgency",
        "--dry-run",
    )
    ran = taskmq(*arguments)
    assert ran.code == 0
    assert ran.lines[0].split("\t") == ["argument", "type", "line 2", "line 3", "line 4"]
    assert ran.table == [
        ["case", "str", "1", "2", "3"],
        ["activity", "str", "x", "y", "z"],
        ["(priority)", "", "7", "2", "2"],
        ["at", "datetime.date | None", "2026-03-04", "(default)", "(default)"],
    ]
    assert "c.csv has 4 rows for shop.record; nothing was enqueued" in ran.err
    assert taskmq(*arguments, "--json").json[0]["first"][0]["values"]["at"] == "2026-03-04"
    assert not tasks()


def test_without_an_app_cells_are_text(taskmq: Taskmq, project: Path) -> None:
    assert taskmq("enqueue", "h", "--url", URL, "--from", write("p.csv", PEOPLE)).code == 0
    assert kwargs() == [{"to": "a", "n": "1"}, {"to": "b", "n": "2"}]


def test_a_json_line_is_passed_as_it_is(taskmq: Taskmq, shop: Path) -> None:
    write("p.jsonl", '{"to": "a"}\n\n{"to": "b", "n": 3}\n')
    assert taskmq("enqueue", "shop.send", "--app", "shop", "--from", "p.jsonl").code == 0
    assert kwargs() == [{"to": "a"}, {"to": "b", "n": 3}]


def test_numbers_as_text_in_json_are_numbers(taskmq: Taskmq, shop: Path) -> None:
    """A JSON text becomes the type that the handler's annotation asks for; where text is asked for, it stays."""
    write("p.json", '[{"to": "7", "n": "3"}, {"To": "8", "N": 3.0}]')
    assert taskmq("enqueue", "shop.send", "--app", "shop", "--from", "p.json").code == 0
    assert kwargs() == [{"to": "7", "n": 3}, {"to": "8", "n": 3}]


def test_standard_input_is_a_source(taskmq: Taskmq, shop: Path) -> None:
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", "-", "--format", "csv", stdin=PEOPLE)
    assert ran.out == "published 2, duplicates 0\n"
    assert len(tasks()) == 2


@pytest.mark.parametrize(
    ("option", "codes"), [("--partition-column", ["c1", "c2"]), ("--ordered-by-column", ["!c1", "!c2"])]
)
def test_partition_column_sets_partition(taskmq: Taskmq, shop: Path, option: str, codes: list[str]) -> None:
    write("e.csv", "case,activity\nc1,x\nc2,y\n")
    taskmq("enqueue", "shop.record", "--app", "shop", "--from", "e.csv", option, "case")
    assert [(task.partition, task.kwargs["case"]) for task in tasks()] == list(zip(codes, ["c1", "c2"], strict=True))


def test_a_code_with_an_exclamation_mark_is_ordered(taskmq: Taskmq, shop: Path) -> None:
    taskmq(
        "enqueue", "shop.note", "--app", "shop", "--from", write("n.csv", "text,p\nx,!c\n"), "--partition-column", "p"
    )
    assert [task.partition for task in tasks()] == ["!c"]


def test_priority_column_is_not_passed_as_argument(taskmq: Taskmq, shop: Path) -> None:
    write("e.csv", EVENTS)
    taskmq("enqueue", "shop.record", "--app", "shop", "--from", "e.csv", "--priority-column", "urgency")
    assert [task.priority for task in tasks()] == [9, 2, 0]
    assert all(set(task.kwargs) == {"case", "activity"} for task in tasks())


def test_a_key_column_is_the_key(taskmq: Taskmq, shop: Path) -> None:
    write("n.csv", "text,id\nx,1\nx,1\ny,2\n")
    ran = taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv", "--key-column", "id")
    assert ran.out == "published 2, duplicates 1\n"
    assert [task.key for task in tasks()] == ["1", "2"]


@pytest.mark.parametrize("header", ["text", "Text"])
def test_column_arg_matches_its_column_and_parameter_as_a_header_does(taskmq: Taskmq, shop: Path, header: str) -> None:
    write("n.csv", f"{header},a\nx,1\n")
    taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv", "--column-arg", "Text")
    assert kwargs() == [{"text": "x"}]


def test_column_args_choose_and_rename(taskmq: Taskmq, shop: Path) -> None:
    write("n.csv", "body,a,b\nx,1,2\n")
    taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv", "--column-arg", "body=text")
    assert kwargs() == [{"text": "x"}]


def test_options_apply_to_every_row(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    taskmq(*arguments, "--queue", "bulk", "--priority", "1")
    assert {(task.queue, task.priority) for task in tasks()} == {("bulk", 1)}


# ── only once ────────────────────────────────────────────────────────────────────────────────────────────────────────


def test_the_same_file_again_enqueues_nothing(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE + "a,1\n"))
    assert taskmq(*arguments).out == "published 3, duplicates 0\n"
    assert taskmq(*arguments).out == "published 0, duplicates 3\n"
    assert len(tasks()) == 3


@pytest.mark.parametrize(
    ("name", "text", "keys"),
    [
        ("p.csv", "to,n\na,1\na,1\nb,\n", CSV_KEYS),
        ("p.jsonl", '{"to": "a", "n": 1}\n{"n": 1, "to": "a"}\n{"to": "ż"}\n', JSON_KEYS),
    ],
    ids=["csv", "jsonl"],
)
def test_rows_keep_their_keys(taskmq: Taskmq, shop: Path, name: str, text: str, keys: list[str]) -> None:
    """A file that an earlier version enqueued has the same keys, so none of its rows is enqueued again."""
    taskmq("enqueue", "shop.send", "--app", "shop", "--from", write(name, text))
    assert [task.key for task in tasks()] == [f"row:{key}" for key in keys]


def test_an_appended_file_continues(taskmq: Taskmq, shop: Path) -> None:
    """Of a file that has grown only the new rows are enqueued, even if they equal old ones."""
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    taskmq(*arguments)
    write("p.csv", PEOPLE + "c,3\na,1\n")
    assert taskmq(*arguments).out == "published 2, duplicates 2\n"
    assert [task.kwargs["to"] for task in tasks()] == ["a", "b", "c", "a"]


def test_an_edited_row_is_a_new_row(taskmq: Taskmq, shop: Path) -> None:
    """Editing one row and putting another above it enqueues these two, and nothing of the rest."""
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    taskmq(*arguments)
    write("p.csv", "to,n\nnew,0\na,1\nb,7\n")
    assert taskmq(*arguments).out == "published 2, duplicates 1\n"


@pytest.mark.parametrize(
    ("extra", "out"), [((), "published 2, duplicates 0"), (("--source-id", "p.csv"), "published 0, duplicates 2")]
)
def test_a_renamed_file_is_another_source(taskmq: Taskmq, shop: Path, extra: tuple[str, ...], out: str) -> None:
    taskmq("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", write("q.csv", PEOPLE), *extra)
    assert ran.out.strip() == out


def test_more_than_a_batch_is_enqueued_once(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.note", "--app", "shop", "--json", "--from")
    write("n.csv", "text\n" + "".join(f"{n % 700}\n" for n in range(2500)))
    assert taskmq(*arguments, "n.csv").json == [{"published": 2500, "duplicates": 0}]
    assert taskmq(*arguments, "n.csv").json == [{"published": 0, "duplicates": 2500}]


def test_interrupted_import_reports_progress_and_resumes(
    taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ctrl-C tells how many rows are in; the same command enqueues the others, and none of those twice."""
    arguments = ("enqueue", "shop.note", "--app", "shop", "--from", "n.csv")
    write("n.csv", "text\n" + "".join(f"{n}\n" for n in range(2500)))
    enqueue = App.enqueue_many

    def interrupted(app: App, messages: list[Message]) -> list[Handle[Any]]:
        if messages[0].key == second:
            raise KeyboardInterrupt
        return enqueue(app, messages)

    row = Row(1002, {"text": "1000"})
    second = RowKeys("n.csv", "shop.note").key(row)
    with monkeypatch.context() as patched:
        patched.setattr(App, "enqueue_many", interrupted)
        ran = taskmq(*arguments)
    assert (ran.code, ran.out) == (130, "")
    assert "interrupted; at least 1,000 rows before were enqueued; running it again continues from there" in ran.err
    assert taskmq(*arguments).out == "published 1,500, duplicates 1,000\n"


def test_spooled_tasks_keep_options_and_order() -> None:
    task = App("memory://").ref("shop.send", queue="bulk", priority=3, key="k", key_ttl="30d", delay="5m", tags=["x"])
    limits = [Limit("user:7", 2), Limit("stripe", rate="100/m")]
    partitions = [Partition("!a", weight=2), Partition("b", max_running=3)]
    options = zip(limits, partitions, strict=True)
    batch = [(n, task.using(limit=limit, partition=other).message(n)) for n, (limit, other) in enumerate(options, 2)]
    with closing(Spool()) as spool:
        spool.add(batch)
        spool.add(batch[:1])
        assert list(spool) == [*batch, batch[0]]


def test_an_import_needs_no_room_for_a_temporary_file(
    taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Where checked tasks cannot be kept on disk the file is read again, with the same result."""

    def full(_spool: Spool, _batch: list[Any]) -> None:
        raise OSError(28, "No space left on device")

    monkeypatch.setattr(Spool, "add", full)
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    assert taskmq(*arguments).out == "published 2, duplicates 0\n"


# ── faults ───────────────────────────────────────────────────────────────────────────────────────────────────────────

P = "--priority-column=p"


@pytest.mark.parametrize(
    ("name", "text", "arguments", "expected_error"),
    [
        ("p.csv", PEOPLE, (P,), "p.csv has no column 'p'; its columns are to, n"),
        ("p.csv", PEOPLE, ("--partition-column=q",), "no column 'q'"),
        ("p.csv", PEOPLE, ("--key-column=q",), "no column 'q'"),
        ("p.csv", PEOPLE, ("--column-arg=q",), "no column 'q'"),
        ("p.csv", "to,x\na,1\n", (), "argument 'x'; select the others with --column-arg to"),
        ("p.csv", "who\na\nto\nb\n", (), "missing a required argument: 'to'"),
        ("p.csv", "May;;\nTo;N;x\na;1;\n", (), "argument 'x'; select the others with --column-arg to --column-arg n"),
        ("p.csv", "n\n1\n", (), "missing a required argument: 'to'"),
        ("p.csv", "", (), "line 1: no header"),
        ("p.csv", PEOPLE + "c,x\n", (), "line 4: n is 'x': expected `int`"),
        (
            "p.csv",
            "to,n\na,x\nb,2\nc,y\n",
            (),
            "line 2: n is 'x': expected `int`, got `str`; a valid example is 12; line 4: n is 'y'",
        ),
        ("p.csv", "to,n\n" + "a,x\n" * 1007, (), "; 1,002 more rows are wrong; nothing was enqueued"),
        ("p.csv", "to,n\na,x\nb\n", (), "; line 3: 1 cell, but the header has 2; it begins with 'b'"),
        ("p.csv", "to,p\na,1\nb,10\n", (P,), "line 3: priority 10"),
        ("p.csv", "to,p\na,high\n", (P,), "line 2: priority 'high'"),
        ("p.csv", "to,p\na,\n", ("--partition-column=p",), "line 2: p is ''"),
        ("p.csv", b"to,n\na,1\n\xff\xfe,2\n", (), "line 3: not UTF-8"),
        ("p.csv", "to,n\na,1\n".encode("utf-16"), (), "--encoding utf-16"),
        ("p.csv", "to,n\na,1\n".encode("utf-16-le"), (), "--encoding utf-16"),
        pytest.param(
            "p.csv", b"to,n\n" + b"a,1\n" * 20_000 + b"\xe9,2\n", (), "line 20,002: not UTF-8", id="late byte"
        ),
        ("p.csv", PEOPLE + "c\n", (), "line 4: 1 cell, "),
        ("p.csv", PEOPLE, ("--encoding=hex",), "try utf-8, utf-16, cp1252 or cp1250"),
        ("p.jsonl", '{"to": "a"}\n{"to": \n', (), "line 2: not JSON"),
        ("p.jsonl", '{"to": "a"}\n{"n": 1}\n', (), "line 2: the columns of this object do not fit shop.send("),
        ("p.jsonl", '{"to": "a", "x": 1}\n', (), "argument 'x'; select the others with --column-arg to; nothing"),
        ("p.jsonl", '{"to": "a", "p": "3"}\n', (P,), "line 1: priority '3'"),
        ("p.jsonl", '{"to": "a", "p": 3.0}\n', (P,), "line 1: priority 3.0"),
        ("p.jsonl", '{"to": "a"}\n', ("--key-column=id",), "line 1: there is no 'id'"),
        ("p.txt", PEOPLE, (), "pass --format csv or --format json"),
        ("p.csv", PEOPLE, ("--partition-column=to", "--ordered-by-column=to"), "mutually exclusive"),
        ("p.csv", PEOPLE, ("--args=[1]",), "--args cannot be used with --from"),
        ("p.csv", PEOPLE, ("--key=k",), "--key cannot be used with --from"),
        ("p.csv", PEOPLE, ("--key-ttl=soon",), "taskmq: key_ttl 'soon'"),
    ],
)
def test_a_faulty_file_enqueues_nothing(
    taskmq: Taskmq, shop: Path, name: str, text: str | bytes, arguments: tuple[str, ...], expected_error: str
) -> None:
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", write(name, text), *arguments)
    assert (ran.code, ran.out) == (2, "")
    assert expected_error in ran.err
    assert ran.err.count("\n") == 1
    assert not tasks()


def test_counted_errors_are_not_kept_in_memory(taskmq: Taskmq, shop: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A file whose rows are all wrong takes no more memory than a good one."""
    error_counts = []

    def count(*_: object) -> None:
        gc.collect()
        error_counts.append(sum(type(candidate) is RowError for candidate in gc.get_objects()))

    monkeypatch.setattr(Spool, "add", count)
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE + "c,x\n" * 500))
    assert "495 more rows are wrong" in ran.err
    assert max(error_counts) < 100


def test_a_missing_file_is_a_usage_error(taskmq: Taskmq, shop: Path) -> None:
    ran = taskmq("enqueue", "shop.send", "--app", "shop", "--from", "nothing.csv")
    assert ran.code == 2
    assert "'nothing.csv' does not exist" in ran.err


def test_invalid_stream_reports_progress_and_resumes(taskmq: Taskmq, shop: Path) -> None:
    """A pipe is enqueued batch by batch; at a fault the count is told, and the corrected stream continues there."""
    arguments = ("enqueue", "shop.note", "--app", "shop", "--from", "-", "--format", "jsonl", "--source-id", "night")
    good = "".join(json.dumps({"text": str(n)}) + "\n" for n in range(1500))
    ran = taskmq(*arguments, stdin=good + "{oops\n")
    assert (ran.code, ran.out) == (1, "")
    assert "line 1,501: not JSON" in ran.err
    assert "1,000 rows before were enqueued" in ran.err
    assert taskmq(*arguments, stdin=good).out == "published 500, duplicates 1,000\n"


def test_a_file_with_other_options_is_a_conflict(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", PEOPLE))
    taskmq(*arguments)
    ran = taskmq(*arguments, "--priority", "9")
    assert ran.code == 1
    assert "p.csv, line 2" in ran.err
    assert "--skip-conflicts" in ran.err
    assert len(tasks()) == 2


def test_skip_conflicts_leaves_enqueued_rows_as_they_are(taskmq: Taskmq, shop: Path) -> None:
    arguments = ("enqueue", "shop.send", "--app", "shop", "--from", "p.csv")
    write("p.csv", PEOPLE)
    taskmq(*arguments)
    write("p.csv", PEOPLE + "c,3\n")
    assert taskmq(*arguments, "--priority", "9", "--skip-conflicts").out == "published 1, duplicates 2\n"
    assert [(task.kwargs["to"], task.priority) for task in tasks()] == [("a", 0), ("b", 0), ("c", 9)]


def test_duplicate_key_error_names_both_lines(taskmq: Taskmq, shop: Path) -> None:
    write("n.csv", "text,id\nx,1\ny,1\n")
    ran = taskmq("enqueue", "shop.note", "--app", "shop", "--from", "n.csv", "--key-column", "id")
    assert ran.code == 1
    assert "n.csv, line 2 and line 3: the key '1'" in ran.err
    assert not tasks()


def test_column_that_is_not_selected_needs_no_name(taskmq, shop):
    command = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.csv", ",to,x,x,n\n0,a,,,1\n1,b,,,2\n"))
    assert "column 1 has no name in the header; select the other columns with --column-arg" in taskmq(*command).err
    assert "'x' twice" in taskmq(*command, "--column-arg", "x=to").err
    assert taskmq(*command, "--column-arg", "to", "--column-arg", "n").code == 0
    assert kwargs() == [{"to": "a", "n": 1}, {"to": "b", "n": 2}]


def test_ambiguous_tsv_enqueues_nothing_until_its_quoting_is_chosen(taskmq: Taskmq, shop: Path) -> None:
    command = ("enqueue", "shop.send", "--app", "shop", "--from", write("p.tsv", 'n\tto\n0\tx\n1\t"a\n2\tb"\n'))
    ran = taskmq(*command)
    assert (ran.code != 0, "--quoting none" in ran.err, kwargs()) == (True, True, [])
    assert taskmq(*command, "--quoting", "none").code == 0
    assert [row["to"] for row in kwargs()] == ["x", '"a', 'b"']
